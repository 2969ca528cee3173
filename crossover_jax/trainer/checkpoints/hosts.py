"""Brings the folders of a run's hosts to one checkpoint, if they do not share a folder.

Afterwards each folder's newest checkpoint is of that step, and has one host's part of it. So the rest of the set-up
reads its own folder as it would a shared one. A folder's host.json has random names of the run and of the folder. A
record lists the folders that were to save it, which tells a host that has missed a save from a new or returning one.
"""

import collections
import contextlib
import json
import pathlib
import secrets
import socket
from collections.abc import Sequence
from typing import NamedTuple

import jax

from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints import folders, parts
from crossover_jax.trainer.checkpoints.errors import Damaged
from crossover_jax.trainer.checkpoints.reading import load_record
from crossover_jax.trainer.files.record import Hosts
from crossover_jax.trainer.files.sharing import is_shared, is_shared_by_some
from crossover_jax.trainer.files.workdir import CONFIG, HOST, METRICS, ORIGINS, all_rows, rewrite
from crossover_jax.trainer.processes.transfer import gather_json, send_files

MOUNT = "If the folder is meant to be shared, mount it on all hosts"


class _Save(NamedTuple):
    """A checkpoint, as all folders that have a part of it describe it."""

    step: int
    start: str
    folders: tuple[str, ...]


Holders = dict[_Save, dict[int, int | None]]  # for each checkpoint, the part that each process has of it


def have_own_folders(root: pathlib.Path) -> bool:
    """Find out whether each process keeps its checkpoints in its own `root`. Raises `ValueError` for a mixture."""
    if jax.process_count() > 1 and not is_shared(root):
        if is_shared_by_some(root):
            raise ValueError(
                f"`workdir` must be one folder that all processes share, or another for each, got {root}, which only "
                f"some share. {MOUNT}. Otherwise start one process on each host, or give each its own `workdir`."
            )
        return True
    with processes.agreement():
        has_parts = (root / HOST).exists() and bool(folders.steps(root))
        if has_parts and jax.process_count() > 1:
            raise ValueError(
                f"`workdir` must be another folder for each process of this run, got {root}, which they share and "
                "which has only one host's checkpoints: start the run where it has its folders, or name another one."
            )
    return has_parts


def require_whole_workers(num_workers: int, *, is_single_replica: bool) -> None:
    """Raise `ValueError` unless each process can save its workers by itself."""
    if num_workers % jax.process_count():
        raise ValueError(
            f"`config.num_workers` must be a multiple of the {jax.process_count()} processes where these share no "
            f"`workdir`, got {num_workers}: take one worker per process, or name a bucket or a folder that all mount."
        )
    if is_single_replica:
        raise ValueError(
            "`config.checkpoint.single_replica` must be False where the hosts share no `workdir`, got True: leave it "
            "out, since each host saves only its own workers."
        )


def share_command(root: pathlib.Path, *, has_command: bool) -> None:
    """Copy a run's stored command to the processes without one, if its hosts have their own folders."""
    reports = gather_json([has_command, _read_names(root).get("run")])
    source = next((i for i, (has, run) in enumerate(reports) if has and run), None)
    if source is None or all(has for has, _ in reports):
        return
    with processes.agreement():
        if not has_command:
            _adopt(root, _require_one_run(root, {reports[source][1], *_survey(root)[0]}))
    for target in (i for i, (has, _) in enumerate(reports) if not has):
        send_files(source, target, root, [ORIGINS, CONFIG])


@processes.busy_with("comparing the hosts' checkpoints")
def reconcile(root: pathlib.Path, *, may_resize: bool) -> Hosts:
    """Choose the checkpoint from which all go on, and copy a peer's part to each process that has none of it.

    All processes call this, each with the lock of its folder. Raises `ValueError` before it moves any checkpoint if the
    folders cannot be resumed together.
    """
    with processes.agreement():
        runs, saves, damaged = _survey(root)
    run = _require_one_run(root, {run for each in gather_json(list(runs)) for run in each})
    own_name = _read_names(root).get("folder") or secrets.token_hex(8)
    names, start, run = zip(*gather_json([own_name, secrets.token_hex(8), run]), strict=True)
    save, holders = _choose_undamaged(root, names, saves, damaged)
    if save is None and processes.any_process(bool(damaged)):
        raise ValueError(
            f"`workdir` must hold a whole checkpoint on one of the hosts, got {root} where all are damaged; nothing "
            "was deleted: name another one to begin anew."
        )
    if save is not None and len(save.folders) != len(names) and not may_resize:
        raise ValueError(
            f"`--num_processes` must be {len(save.folders)} for the run in {root}, whose hosts each keep their own "
            f"workers, got {len(names)}: start a new host with an empty folder in the place of a lost one, or go on "
            "with these by --resume_workers=overlap."
        )
    processes.say(f"the hosts share no folder, so each keeps the checkpoints of its own workers in {root}")
    with processes.agreement():
        _adopt(root, run[0], own_name)
        for step in damaged:
            folders.move_to_damaged(root, step)
        postponed = [] if save is None else folders.postpone(root, save.step + (jax.process_index() in holders))
    if save is not None:
        if ahead := [step for i, steps in enumerate(gather_json(postponed)) for step in steps if i in holders]:
            processes.say(
                f"note: step {save.step} is the newest that all hosts have. Only some have step {max(ahead)}: to go on "
                "from there instead, stop the run, and empty the folders of the hosts that lack it"
            )
        _replace_hosts(root, save, holders)
    return Hosts(run[0], start[0], list(names))


def _survey(root: pathlib.Path) -> tuple[set[str], dict[_Save, int | None], list[int]]:
    """Return the runs that this folder knows, the part that it has of each checkpoint, and the damaged steps."""
    folders.recall_postponed(root)
    runs, saves, damaged = {run} if (run := _read_names(root).get("run")) else set(), {}, []
    for step in folders.steps(root):
        try:
            hosts = load_record(root, step).hosts
        except Damaged as error:
            processes.say(f"WARNING: the checkpoint of step {step} is damaged: {error}")
            damaged.append(step)
            continue
        if hosts is None:
            runs.clear()
            break
        runs.add(hosts.run)
        saves[_Save(step, hosts.start, tuple(hosts.folders))] = parts.find_part(root, step)
    is_used = folders.steps(root) or (root / ORIGINS).exists() or ((root / METRICS).exists() and any(all_rows(root)))
    if is_used and not runs:
        raise ValueError(
            f"`workdir` must be one folder that all processes share, since {root} on {socket.gethostname()} has a run "
            f"that began so, or in one process. {MOUNT}. To begin a new run, name another one."
        )
    return runs, saves, damaged


def _require_one_run(root: pathlib.Path, runs: set[str]) -> str:
    """Return the name of the folders' run, or a new one. Raises `ValueError` if they have several."""
    if len(runs) > 1:
        raise ValueError(
            f"`workdir` must be empty or of the same run on all hosts, got {root} with {len(runs)} runs: compare its "
            f"{HOST} on the hosts, and move the folders of the other run away."
        )
    return next(iter(runs), secrets.token_hex(8))


def _choose_undamaged(
    root: pathlib.Path, names: Sequence[str], saves: dict[_Save, int | None], damaged: list[int]
) -> tuple[_Save | None, dict[int, int | None]]:
    """Return the best checkpoint whose parts have their checksums, and its holders. Adds to the `damaged` steps."""
    while True:
        holders: Holders = collections.defaultdict(dict)
        for process, own in enumerate(gather_json([item for item in saves.items() if item[0].step not in damaged])):
            for (step, start, members), part in own:
                holders[_Save(step, start, tuple(members))][process] = part
        if not holders:
            return None, {}
        save, problem = _choose(holders, names), None
        with processes.agreement():
            try:
                if jax.process_index() in holders[save] and (record := load_record(root, save.step)).has_state:
                    collections.deque(parts.read_part(root, record), maxlen=0)
            except Damaged as error:
                damaged.append(save.step)
                problem = f"on process {jax.process_index()}, {socket.gethostname()}: {error}"
        if not (problems := list(filter(None, gather_json(problem)))):
            return save, holders[save]
        processes.say(f"WARNING: the checkpoint of step {save.step} is damaged {'; '.join(problems)}")


def _choose(holders: Holders, names: Sequence[str]) -> _Save:
    """Return the newest checkpoint that none of its hosts has missed, or else the one with the most parts."""
    present = {process for each in holders.values() for process in each}
    whole = [save for save in holders if all(i in holders[save] or names[i] not in save.folders for i in present)]
    return max(whole) if whole else max(holders, key=lambda save: (len(set(holders[save].values())), save))


def _replace_hosts(root: pathlib.Path, save: _Save, holders: dict[int, int | None]) -> None:
    """Copy a peer's part of a checkpoint, and its metrics, to each process that is none of the `holders`."""
    checkpoint = f"{folders.FOLDER}/{save.step}"
    for count, target in enumerate(i for i in range(jax.process_count()) if i not in holders):
        source = sorted(holders)[count % len(holders)]
        is_target, inbox = jax.process_index() == target, root
        processes.say(
            f"process {target} has no checkpoint of step {save.step}, so it takes the run's settings and the state of "
            f"process {source}; the run goes on without the workers that it may have had"
        )
        items = ["record", f"{parts.PART}{holders[source]}"]
        with processes.agreement():
            inbox = folders.make_unfinished(root, save.step) if is_target else root
            if jax.process_index() == source and load_record(root, save.step).num_steps == save.step:
                items.append(parts.MEAN)  # the run's result, which the remaining workers would not give again
        with processes.busy_with(f"sending a checkpoint to process {target}"):
            send_files(source, target, inbox, [METRICS, *(f"{checkpoint}/{item}" for item in items)])
        with processes.agreement():
            if is_target:
                (inbox / METRICS).replace(root / METRICS)
                (inbox / checkpoint).rename(root / checkpoint)


def _read_names(root: pathlib.Path) -> dict[str, str]:
    with contextlib.suppress(OSError, ValueError, TypeError):  # the records name the run too
        return dict(json.loads((root / HOST).read_text()))
    return {}


def _adopt(root: pathlib.Path, run: str, folder: str | None = None) -> None:
    """Mark a folder as one of the run's."""
    names = {"run": run, "folder": folder or _read_names(root).get("folder") or secrets.token_hex(8)}
    if names != _read_names(root):
        root.mkdir(parents=True, exist_ok=True)
        rewrite(root / HOST, json.dumps(names))
