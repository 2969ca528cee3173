"""A stand-in for the commands of gcloud that tpu_pod.sh uses: `stand_in_gcloud.py FOLDER ARGUMENT...`.

FOLDER/hosts.json lists the environment of each host of one slice. `create` gives each an empty home folder, in which
`ssh` executes its command. Flags, their defaults and exit codes are those of the Google Cloud SDK 528.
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
        of[verb].add_argument("--node", choices=["0", "all"], default="0")
        of[verb].add_argument("--worker", default="0")
        of[verb].add_argument("--batch-size", type=int)
    of["ssh"].add_argument("--command", required=True)
    of["delete"].add_argument("--force", action="store_true")
    return parser.parse_args(words)


def ssh(folder, hosts, workers, command):
    running = []
    for worker in workers:
        print(f"SSH: Attempting to connect to worker {worker}...", file=sys.stderr)
        home = folder / f"home-{worker}"
        env = hosts[worker] | {"HOME": str(home)}
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        running.append(subprocess.Popen(["bash", "--norc", "-c", command], cwd=home, env=env, text=True, **pipes))
    for process in running:
        output, errors = process.communicate()  # like ssh, waits for whatever keeps the connection's output open
        sys.stdout.write(output)
        sys.stderr.write(errors)
    return next((process.returncode for process in running if process.returncode), 0)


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
    assert words[:3] == ["compute", "tpus", "queued-resources"], words
    args = parse(words[3:])
    states = folder / "states"  # those that `describe` is yet to report; the last one stays
    if args.verb == "create":
        states.write_text("WAITING_FOR_RESOURCES PROVISIONING ACTIVE")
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
    workers = range(len(hosts)) if args.worker == "all" else [int(args.worker)]
    if args.verb == "scp":
        for worker in workers:
            shutil.copy(args.source, folder / f"home-{worker}" / args.name.partition(":")[2])
        return 0
    return ssh(folder, hosts, workers, args.command)


if __name__ == "__main__":
    sys.exit(main(pathlib.Path(sys.argv[1]), sys.argv[2:]))
