"""A stand-in for the commands of gcloud that tpu_pod.sh uses: `stand_in_gcloud.py FOLDER ARGUMENT...`.

FOLDER/hosts.json lists the environment of each host, slice after slice. `create` gives each an empty home folder, in
which `ssh` executes its command. Flags, defaults and exit codes are those of the Google Cloud SDK 588, and
`test_launch_gcloud.py` compares them with the real one. Files in FOLDER bring faults: lost-SLICE, down-HOST, no-copies.
"""

import argparse
import json
import pathlib
import shutil
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request

BATCH = 64  # the most hosts at a time, whatever --batch-size says


def parse(words):
    parser = argparse.ArgumentParser(prog="gcloud compute tpus queued-resources", allow_abbrev=False)
    commands = parser.add_subparsers(dest="verb", required=True)
    verbs = ("create", "describe", "ssh", "scp", "delete")
    of = {verb: commands.add_parser(verb, allow_abbrev=False) for verb in verbs}
    of["scp"].add_argument("source")
    for command in of.values():
        command.add_argument("name")
        command.add_argument("--project", required=True)
        command.add_argument("--zone", required=True)
        command.add_argument("--quiet", action="store_true")
    for flag in ("--accelerator-type", "--runtime-version"):
        of["create"].add_argument(flag, required=True)
    for flag in ("--node-id", "--node-count", "--node-prefix", "--network"):
        of["create"].add_argument(flag)
    for flag in ("--spot", "--reserved"):
        of["create"].add_argument(flag, action="store_true")
    of["describe"].add_argument("--format", choices=["value(state.state)"], required=True)
    for verb in ("ssh", "scp"):
        of[verb].add_argument("--node", default="0")
        of[verb].add_argument("--worker", default="0")
        of[verb].add_argument("--batch-size", type=int)
    of["ssh"].add_argument("--command", required=True)
    of["delete"].add_argument("--force", action="store_true")
    return parser.parse_args(words)


def ssh(folder, hosts, workers, command):
    running = []
    for worker in workers:
        if (folder / f"down-{worker}").exists():
            continue
        print(f"SSH: Attempting to connect to worker {worker}...", file=sys.stderr)
        home = folder / f"home-{worker}"
        env = hosts[worker] | {"HOME": str(home)}
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        running.append(subprocess.Popen(["bash", "--norc", "-c", command], cwd=home, env=env, text=True, **pipes))
    for process in running:
        output, errors = process.communicate()  # like ssh, waits for whatever keeps the connection's output open
        sys.stdout.write(output)
        sys.stderr.write(errors)
    if len(running) < len(workers):
        return 255
    return next((process.returncode for process in running if process.returncode), 0)


def scp(folder, workers, source, target):
    reached = [worker for worker in workers if not (folder / f"down-{worker}").exists()]
    for worker in reached:
        shutil.copy(source, folder / f"home-{worker}" / target)
    return 0 if reached == workers else 255


def parse_indices(flag, count):
    return list(range(count)) if flag == "all" else [int(number) for number in flag.split(",")]


def reach_hosts(folder, hosts, args):
    """Emulate gcloud's `ssh` or `scp` on the selected hosts, and return the exit code.

    A slice that cannot be prepared is only a warning. A batch that fails ends the command.
    """
    num_slices = int((folder / "slices").read_text())
    per_slice = len(hosts) // num_slices
    workers = []
    for node in parse_indices(args.node, num_slices):
        if (folder / f"lost-{node}").exists() or (args.verb == "scp" and (folder / "no-copies").exists()):
            print("WARNING: Could not prepare all nodes, attempting to ssh into the rest.", file=sys.stderr)
        else:
            workers += [node * per_slice + worker for worker in parse_indices(args.worker, per_slice)]
    for first in range(0, len(workers), BATCH):
        batch = workers[first : first + BATCH]
        if args.verb == "scp":
            code = scp(folder, batch, args.source, args.name.partition(":")[2])
        else:
            code = ssh(folder, hosts, batch, args.command)
        if code:
            return code
    return 0


def cat(server, url):
    bucket, _, name = url.removeprefix("gs://").partition("/")
    address = f"{server}/download/storage/v1/b/{bucket}/o/{urllib.parse.quote(name, safe='')}?alt=media"
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(address) as answer:
            sys.stdout.buffer.write(answer.read())
    except urllib.error.HTTPError:
        return f"ERROR: The following URLs matched no objects or files: {url}"
    return 0


def main(folder, words):
    with open(folder / "calls.jsonl", "a") as calls:
        print(json.dumps(words), file=calls)
    hosts = json.loads((folder / "hosts.json").read_text())
    if words[:2] == ["storage", "cat"]:
        return cat(hosts[0]["STORAGE_EMULATOR_HOST"], *words[2:])
    if words[0] == "alpha":
        words = [word for word in words[1:] if word != "--autocheckpoint-enabled"]
    assert words[:3] == ["compute", "tpus", "queued-resources"], words
    args = parse(words[3:])
    states = folder / "states"  # those that `describe` is yet to report; the last one stays
    if args.verb == "create":
        states.write_text("WAITING_FOR_RESOURCES PROVISIONING ACTIVE")
        (folder / "slices").write_text(args.node_count or "1")
        for worker in range(len(hosts)):
            (folder / f"home-{worker}").mkdir()
        return 0
    if not states.exists():
        return f"ERROR: NOT_FOUND: Resource '{args.name}' was not found"
    if args.verb == "describe":
        state, *later = states.read_text().split()
        states.write_text(" ".join(later or [state]))
        print(state)
        return 0
    if args.verb == "delete":
        if not args.force:
            return "ERROR: the queued resource has nodes"
        states.unlink()
        for worker in range(len(hosts)):
            shutil.rmtree(folder / f"home-{worker}")
        return 0
    return reach_hosts(folder, hosts, args)


if __name__ == "__main__":
    sys.exit(main(pathlib.Path(sys.argv[1]), sys.argv[2:]))
