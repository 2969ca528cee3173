"""Lets the code of a released version write the small runs in this folder. Each release adds its own, once.

    mkdir /tmp/0.2 && git archive 3aa14ce | tar -x -C /tmp/0.2
    python -m tests.released.make 0.2 /tmp/0.2

That writes the version's missing archives, and never one that exists. A name such as 0.2-island writes only that one.

A run trains to its end, and then loses every checkpoint but that of step 3, as if it had been killed before its last
save. Its later rows show how that version went on. An island is stopped by SIGTERM. Data sets are made, not stored.
A run on a user's files comes with these, with its export, and with the parameters that it had at its end.
A sweep is finished, and keeps the tables of its report.
"""

import contextlib
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time

import jax
import numpy as np
import orbax.checkpoint as ocp

HERE = pathlib.Path(__file__).parent
KEPT_STEP = 3
NUM_DEVICES = 4
REPORT_PAGES = ("report.html", "report.pdf")

SHORT = "--config.steps=6 --config.log_every=1 --config.checkpoint.every=3 --config.checkpoint.keep=9"
_IMAGES = (
    f"experiments/train.py --config=experiments/configs/fashion_mnist.py --workdir=run {SHORT} --config.num_workers=4 "
    "--config.batch_size=32 --config.dataset.train_split=train[:96] --config.dataset.eval_split=test[:64] "
    "--config.eval_batch_size=64 --config.model.options.width=1"
)
_TEXT = (
    "--config.dataset.data_dir=text.txt --config.dataset.sequence=8 --config.dataset.eval_split=test "
    "--config.model.options.num_layers=1 --config.model.options.width=4 --config.model.options.num_heads=1 "
    "--config.model.options.mlp_width=4 --config.num_workers=2"
)
# What followed `python`, in a folder that has `experiments`, `data` and `text.txt`.
COMMANDS = {
    "0.1-images": f"{_IMAGES} --config.optimizer.name=adamw --config.optimizer.learning_rate=0.01 "
    "--config.optimizer.beta2=0.99 --config.algorithm.segments=4",
    "0.1-text": f"experiments/train.py --config=experiments/configs/decoder.py --workdir=run {SHORT} {_TEXT} "
    "--config.simulate=yes --config.algorithm.name=crossover_paper --config.eval_every=0.2",
    "0.2-images": f"{_IMAGES} --config.optimizer=adamw --config.schedule.learning_rate=0.01 --config.clip_norm=1.0 "
    "--config.algorithm=outer --config.outer.every=2",
    "0.2-island": f"-m experiments.island --config=experiments/configs/lm.py --workdir=run {_TEXT} --config.steps=20 "
    "--config.log_every=2 --config.checkpoint.keep=1 --config.simulate=yes --roster=roster --name=a --plain_text "
    "--found --patience=1 --pace_ms=50",
}
_TRAIN = f"-m crossover_jax train --workdir=run {SHORT}"
_CHATS = "--model=base --data=chat.jsonl --config.dataset.sequence=64"
_SITE = (
    "-m crossover_jax island --roster=roster --plain_text --pace_ms=50 --config.num_workers=2 --config.epochs=20 "
    "--config.eval_every=20 --config.log_every=2 --config.checkpoint.keep=1 --config.schedule.learning_rate=0.01"
)
_OUTER_SITE = f"{_SITE} --algorithm=diloco --config.diloco.every=8"
_HEADS = f"{_TRAIN} --task=heads.py --config.num_workers=4 --config.schedule.learning_rate=0.02"
_HALF = (
    "--task=half.py --config.num_workers=2 --config.schedule.learning_rate=0.02 --config.crossover.wire=int8 "
    "--config.differences=True"
)
# Runs on a user's files (`inputs.py`). They leave to the trainer what it can choose, since a later one may choose anew.
ON_FILES = {
    "0.3-lora": f"{_TRAIN} {_CHATS} --lora=2 --config.num_workers=4",
    "0.3-lora-by-path": f"{_TRAIN} --config=configs/finetune.py --model=base --data=instructions.jsonl --lora=2 "
    "--config.dataset.sequence=64",
    "0.3-differences": f"{_TRAIN} {_CHATS} --config.num_workers=2 --config.crossover.wire=int8 "
    "--config.schedule.learning_rate=0.01",
    "0.3-photos": f"{_TRAIN} --model=resnet8 --data=photos --config.model.options.width=1 --config.num_workers=2 "
    "--config.model.options.image_size=8",
    "0.3-task": f"{_TRAIN} --task=slope.py:make_task --config.num_workers=4 --link=1mbit",
    "0.3-island": f"-m crossover_jax island --workdir=run {_CHATS} --lora=2 --config.steps=10 --config.log_every=2 "
    "--config.checkpoint.keep=1 --config.crossover.wire=int8 --name=a --bind=127.0.0.1:0 --plain_text --found "
    "--patience=1 --pace_ms=50",
    "0.4-nf4": f"{_TRAIN} --model=wide --data=chat.jsonl --config.dataset.sequence=64 --lora=2 "
    "--config.model.options.quantize=nf4",
    "0.4-gossip": f"{_TRAIN} {_CHATS} --config.num_workers=4",
    "0.4-photos": f"{_TRAIN} --model=resnet8 --data=photos --config.model.options.width=1 --config.num_workers=2 "
    "--config.model.options.image_size=8",
    "0.4-algorithm": f"{_TRAIN} --task=slope.py --algorithm=local.py --config.algorithm_options.local_steps=2 "
    "--config.num_workers=4",
    "0.4-weighted-island": f"{_SITE} --workdir=run --name=a --task=sites.py:large",
    "0.5-simulated": f"{_TRAIN} --model=resnet8 --data=photos --config.model.options.width=1 --config.num_workers=8 "
    "--config.model.options.image_size=8 --config.simulate=yes",
    "0.5-nnx": f"{_TRAIN} --task=mlp.py:make_task --config.num_workers=4",
    "0.5-muon": f"{_TRAIN} --config=lm --data=notes.txt --config.dataset.sequence=8 --config.optimizer=muon "
    "--config.model.options.num_layers=1 --config.model.options.width=4 --config.model.options.num_heads=1 "
    "--config.model.options.mlp_width=4 --config.num_workers=2 --config.batch_size=8",
    "0.5-lora": f"{_TRAIN} {_CHATS} --lora=2 --config.num_workers=2",
    # Step 3 lies between two outer steps.
    "0.6-diloco": f"{_TRAIN} --config=lm --data=notes.txt --config.dataset.sequence=8 --config.optimizer=muon "
    "--config.model.options.num_layers=1 --config.model.options.width=4 --config.model.options.num_heads=1 "
    "--config.model.options.mlp_width=4 --config.num_workers=2 --config.batch_size=8 --algorithm=diloco "
    "--config.diloco.every=2",
    "0.6-muon": f"{_HEADS} --optimizer=muon --config.muon.weight_decay=0.5",
    "0.6-adamw": f"{_HEADS} --optimizer=adamw --config.adamw.weight_decay=0.5",
    "0.6-isotropic": f"{_HEADS} --algorithm=diloco --config.diloco.every=2 --config.diloco.isotropic=True",
    "0.6-island": "-m crossover_jax island --workdir=run --task=mlp.py:make_task --config.steps=10 "
    "--config.log_every=2 --config.checkpoint.keep=1 --name=a --bind=127.0.0.1:0 --plain_text --found --patience=1 "
    "--pace_ms=50",
    # At step 3, means are in flight, and some segments have yet to take their first outer step.
    "0.7-stream": f"{_TRAIN} --config=lm --data=notes.txt --config.dataset.sequence=8 --optimizer=muon "
    "--config.model.options.num_layers=1 --config.model.options.width=4 --config.model.options.num_heads=1 "
    "--config.model.options.mlp_width=4 --config.num_workers=2 --config.batch_size=8 --algorithm=diloco "
    "--config.diloco.every=4 --config.diloco.stream=True",
    "0.7-muon": f"{_TRAIN} --task=heads.py --config.num_workers=4 --optimizer=muon",
    "0.7-roles": f"{_TRAIN} --task=filters.py --config.num_workers=2 --optimizer=muon",
    "0.7-diloco-island": f"{_OUTER_SITE} --workdir=run --name=a --task=sites.py:large",
    "0.8-stream": f"{_TRAIN} --task=large.py --config.num_workers=4 --optimizer=muon --algorithm=diloco "
    "--config.diloco.every=4 --config.diloco.delay=1 --config.diloco.stream=True",
    "0.8-diloco-island": f"{_OUTER_SITE} --workdir=run --name=a --task=sites.py:large",
    "0.8-during": f"{_TRAIN} --task=heads.py --config.num_workers=4 --optimizer=muon --config.crossover.during=True",
    "0.8-allreduce": f"{_TRAIN} --task=large.py --config.num_workers=4 --algorithm=allreduce",
    "0.9-overlap": f"{_TRAIN} --task=heads.py --config.num_workers=4 --algorithm=crossover_overlap",
    "0.9-allreduce": f"{_TRAIN} --task=large.py --config.num_workers=4 --algorithm=allreduce",
    "0.10-overlap": f"{_TRAIN} --task=heads.py --num_workers=4 --algorithm=crossover_overlap --optimizer=adamw",
    "0.10-single-replica": f"{_TRAIN} --task=heads.py --num_workers=4 --algorithm=crossover_overlap "
    "--config.checkpoint.single_replica=True",
    "0.11-overlap": f"{_TRAIN} --task=heads.py --num_workers=4 --algorithm=crossover_overlap",
    "0.12-overlap": f"{_TRAIN} --task=heads.py --num_workers=8 --algorithm=crossover_overlap --config.mean_rank=2",
    "0.13-stream": f"{_TRAIN} --task=heads.py --num_workers=4 --algorithm=crossover_overlap --config.mean_rank=2 "
    "--config.crossover_overlap.stream=2",
    "0.13-adamw": f"{_TRAIN} --task=heads.py --num_workers=4 --algorithm=crossover_overlap --optimizer=adamw "
    "--config.clip_norm=1.0 --config.overlap=False",
    "0.13-muon": f"{_TRAIN} --task=heads.py --num_workers=4 --algorithm=crossover_overlap --optimizer=muon",
    "0.14-adamw": f"{_TRAIN} --task=heads.py --num_workers=4 --algorithm=crossover_overlap --optimizer=adamw "
    "--config.clip_norm=1.0 --config.crossover_overlap.stream=2",
    "0.14-muon": f"{_TRAIN} --task=heads.py --num_workers=4 --algorithm=crossover_overlap --optimizer=muon",
    "0.14-sgd": f"{_TRAIN} --task=heads.py --num_workers=4 --algorithm=crossover_overlap --optimizer=sgd "
    "--config.overlap=False",
    "0.12-text": f"{_TRAIN} --model=base --data=notes.txt --config.dataset.sequence=16 --lora=2 --num_workers=2",
    # Today's reader splits the files of these two otherwise, and refuses those of the third.
    "0.4-misread": f"{_TRAIN} --model=base --data=talks --config.dataset.sequence=64 --lora=2 --config.num_workers=2",
    "0.11-misread": f"{_TRAIN} --model=resnet8 --data=scans --config.model.options.width=1 --num_workers=2 "
    "--config.model.options.image_size=8",
    "0.3-refused": f"{_TRAIN} --model=base --data=captions.jsonl --config.dataset.sequence=64 --lora=2 "
    "--config.num_workers=2",
    "0.3-deep": f"{_TRAIN} --model=mlp --data=deep --config.model.options.hidden=(4,) --config.num_workers=2 "
    "--config.model.options.image_size=4",
    # Deltas from a reference in the bfloat16 of the model's files. That of 0.3-differences is in float32.
    "0.12-differences": f"{_TRAIN} {_CHATS} --num_workers=2 --config.crossover.wire=int8 --optimizer=sgd --lr=0.1",
    # Version 0.4 trains a task's bfloat16 parameters as they are, and later ones in float32.
    "0.4-half": f"{_TRAIN} {_HALF}",
    "0.12-half": f"{_TRAIN} {_HALF}",
    "0.5-writes": f"{_TRAIN} --task=writes.py --config.num_workers=2 --config.schedule.learning_rate=0.02",
}
_SWEEP = "-m crossover_jax sweep --workdir=sweep --jobs=1 --config.steps=6 --config.num_workers=2"
SWEEPS = {
    "0.6-sweep": "-m crossover_jax sweep --workdir=sweep --task=slope.py --grid algorithm=allreduce,crossover "
    "--seeds=2 --jobs=1 --config.steps=6 --config.num_workers=4",
    "0.7-sweep": f"{_SWEEP} arms.yaml --task=filters.py",
    "0.9-sweep": f"{_SWEEP} arms.yaml --config=lm --data=notes.txt --config.dataset.sequence=8 --config.batch_size=8 "
    "--config.model.options.num_layers=1 --config.model.options.width=4 --config.model.options.num_heads=1 "
    "--config.model.options.mlp_width=4",
    "0.12-sweep": f"{_SWEEP} arms.yaml --task=filters.py",
    # Its plan names a key that later versions lack.
    "0.12-roles-sweep": f"{_SWEEP} --task=filters.py --optimizer=muon --grid roles_by_use=true,false --seeds=2",
}
# The optimizers whose states `own_states.py` saves, as a user's program does.
OWN_STATES = {
    "0.9-own-states": ("gossip_adamw",),
    "0.11-own-states": ("crossover_adamw", "with_crossover"),
    "0.12-own-states": ("crossover_adamw", "with_crossover", "gossip_adamw"),
    "0.13-own-states": ("crossover_adamw", "with_crossover", "gossip_adamw"),
    "0.13-more-states": ("clipped", "pure", "muon"),
    "0.14-own-states": ("clipped", "with_crossover", "crossover_muon"),
}
# The command of a second island, which runs at the same time.
PEERS = {
    "0.4-weighted-island": f"{_SITE} --workdir=peer --name=b --task=sites.py:small --weight=2",
    "0.7-diloco-island": f"{_OUTER_SITE} --workdir=peer --name=b --task=sites.py:small",
    "0.8-diloco-island": f"{_OUTER_SITE} --workdir=peer --name=b --task=sites.py:small",
}
# Of each island, if not 2: here, until outer steps have been taken.
ROWS_BEFORE_STOP = {"0.7-diloco-island": 10, "0.8-diloco-island": 10}
EXPORT = "-m experiments.export run exported --batch_norm=average"


def write_text(path):
    words = np.random.RandomState(0).choice(["the", "workers", "send", "a", "segment", "to", "their", "peers"], 800)
    path.write_text(" ".join(words))


def environment(tree):
    own = {"PYTHONPATH": os.fspath(tree), "JAX_NUM_CPU_DEVICES": str(NUM_DEVICES)}
    return {**os.environ, **own, "JAX_DISABLE_MOST_OPTIMIZATIONS": "1"}  # compiling takes longer than these runs


def furnish(folder, tree, data_dir):
    """Put into `folder` what the commands name."""
    (folder / "experiments").symlink_to(tree / "experiments")
    (folder / "data").symlink_to(data_dir)
    write_text(folder / "text.txt")


def by_name(tree):
    leaves = jax.tree.leaves_with_path(tree)
    return {jax.tree_util.keystr(path, simple=True, separator="/"): np.asarray(leaf) for path, leaf in leaves}


def by_plain_orbax(path):
    with ocp.PyTreeCheckpointer() as reader:
        tree = reader.metadata(path.absolute()).item_metadata.tree
        as_numpy = jax.tree.map(lambda _: ocp.RestoreArgs(restore_type=np.ndarray), tree)
        return by_name(reader.restore(path.absolute(), restore_args=as_numpy))


def parameters_in(path):
    return {name: leaf for name, leaf in by_plain_orbax(path).items() if name.startswith("params/")}


@contextlib.contextmanager
def started(name, folder, tree):
    """The processes of a run, which do not outlive the block."""
    commands = [table[name] for table in (COMMANDS, ON_FILES, SWEEPS, PEERS) if name in table]
    if tree == HERE.parents[1]:  # today's code needs the changelog's upgrade step
        commands = [command.replace("--config.differences=", "--config.relative=") for command in commands]
    processes = [subprocess.Popen([sys.executable, *c.split()], cwd=folder, env=environment(tree)) for c in commands]
    try:
        yield processes
    finally:
        for process in processes:
            process.kill()
            process.wait()


def keep_one_checkpoint(folder):
    for checkpoint in (folder / "run/checkpoints").iterdir():
        if checkpoint.name != str(KEPT_STEP):
            shutil.rmtree(checkpoint)


def write_run(name, folder, tree):
    with started(name, folder, tree) as processes:
        if name.endswith("island"):
            for process, workdir in zip(processes, ("run", "peer"), strict=False):
                rows, wanted = folder / workdir / "metrics.jsonl", ROWS_BEFORE_STOP.get(name, 2)
                while process.poll() is None and not (rows.exists() and rows.read_text().count("\n") >= wanted):
                    time.sleep(0.01)
            for process in processes:
                process.send_signal(signal.SIGTERM)
            assert {process.wait() for process in processes} == {os.EX_TEMPFAIL}
            return
        assert processes[0].wait() == 0
    if name.endswith("single-replica"):  # a resumed run starts from the mean, so record that run's later rows
        keep_one_checkpoint(folder)
        with started(name, folder, tree) as (process,):
            assert process.wait() == 0
    if name in ON_FILES:
        np.savez(folder / "last.npz", **parameters_in(folder / "run/checkpoints/6/state"))
    keep_one_checkpoint(folder)
    if name == "0.2-images":
        subprocess.run([sys.executable, *EXPORT.split()], cwd=folder, env=environment(tree), check=True)


def packed(member):
    """Leaves out pictures and pages, and what names the machine."""
    name = pathlib.PurePath(member.name).name
    if name.startswith("events.") or name.endswith(".log") or name in ("curves.png", "logs", *REPORT_PAGES):
        return None
    if name == "commit_success.txt":  # orbax asks only whether it exists, and writes its own path into it
        member.size = 0
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def write_inputs(command, folder):
    """Write the user's files that a command names, and list them."""
    from tests.released import inputs

    files = [file for file in inputs.WRITERS if f"={file}" in command or file in command.split()]
    for file in files:
        inputs.WRITERS[file](folder / file)
    return files


def write_run_on_files(name, tree):
    with tempfile.TemporaryDirectory() as temporary:
        folder = pathlib.Path(temporary)
        files = write_inputs(ON_FILES[name], folder)
        (folder / "configs").symlink_to(tree / "crossover_jax/trainer/configs")
        write_run(name, folder, tree)
        export = [sys.executable, "-m", "crossover_jax", "export", "run", "exported"]
        subprocess.run(export, cwd=folder, env=environment(tree), check=True)
        with tarfile.open(HERE / f"{name}.tar.xz", "w:xz") as archive:
            for part in ("run", "peer", "roster", "exported", "last.npz", *files):
                if (folder / part).exists():
                    archive.add(folder / part, part, filter=packed)


def write_sweep(name, tree):
    with tempfile.TemporaryDirectory() as temporary:
        folder = pathlib.Path(temporary)
        files = write_inputs(SWEEPS[name], folder)
        with started(name, folder, tree) as (process,):
            assert process.wait() == 0
        if "--data" in SWEEPS[name]:  # a language model's checkpoints are large, and a finished sweep needs none
            for checkpoints in list(folder.glob("sweep/*/*/checkpoints")):
                shutil.rmtree(checkpoints)
        with tarfile.open(HERE / f"{name}.tar.xz", "w:xz") as archive:
            for part in ("sweep", *files):
                archive.add(folder / part, part, filter=packed)


def write_own_states(name, tree):
    with tempfile.TemporaryDirectory() as temporary:
        command = [sys.executable, HERE / "own_states.py", temporary, *OWN_STATES[name]]
        subprocess.run(command, env=environment(tree), check=True)
        with tarfile.open(HERE / f"{name}.tar.xz", "w:xz") as archive:
            for part in OWN_STATES[name]:
                archive.add(pathlib.Path(temporary, part), part, filter=packed)


def main(wanted, tree):
    tables = (ON_FILES, write_run_on_files), (SWEEPS, write_sweep), (OWN_STATES, write_own_states)
    for table, write in (*tables, (COMMANDS, write_run_on_data_set)):
        for name in table:
            if wanted in (name, name.partition("-")[0]) and not (HERE / f"{name}.tar.xz").exists():
                write(name, tree)


def write_run_on_data_set(name, tree):
    from tests.trainer import made_up

    version = name.partition("-")[0]
    if not (states := HERE / f"{version}-states.jsonl").exists():
        states.write_bytes(
            subprocess.check_output([sys.executable, HERE / "states.py", version], env=environment(tree))
        )
    with tempfile.TemporaryDirectory() as temporary:
        scratch = pathlib.Path(temporary)
        made_up.prepare(scratch / "data", scratch)
        folder = scratch / name
        folder.mkdir()
        furnish(folder, tree, scratch / "data")
        write_run(name, folder, tree)
        with tarfile.open(HERE / f"{name}.tar.xz", "w:xz") as archive:
            for part in ("run", "roster", "exported"):
                if (folder / part).exists():
                    archive.add(folder / part, part, filter=packed)


if __name__ == "__main__":
    main(sys.argv[1], pathlib.Path(sys.argv[2]).resolve())
