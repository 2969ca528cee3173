"""Completes a command line by the run in its --workdir, so that `train --workdir=RUN` resumes any run.

This happens before the processes have joined, so it must not start JAX.
"""

import contextlib
import json
import os
from collections.abc import Mapping, Set
from typing import Any

from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints.folders import FOLDER
from crossover_jax.trainer.configs.config import Setting, basis, given_values, setting
from crossover_jax.trainer.configs.keys import KEYS
from crossover_jax.trainer.files import cache
from crossover_jax.trainer.files.paths import RunPath, is_bucket, run_path
from crossover_jax.trainer.files.workdir import CONFIG, ORIGINS
from crossover_jax.trainer.settings import files
from crossover_jax.trainer.settings.flags import load_flags
from crossover_jax.trainer.settings.loading import LoadedConfig, Overrides
from crossover_jax.trainer.settings.origins import list_given_keys

DATA_KEYS = ("dataset.data_dir", "dataset.eval_data")


def load_command(source: str | None, overrides: Overrides, workdir: str | None) -> LoadedConfig:
    """Load the config of `train`'s flags. What they leave out of a stored run's command is taken from that run."""
    origins = None if workdir is None else _read_origins(run_path("workdir", workdir))
    # A run from before version 0.5 has no origins, so only a command without settings is known to lack something.
    if origins is None or source not in (None, origins.get("preset")) or (not origins and overrides):
        return load_flags(source, overrides, workdir)
    with contextlib.suppress(ValueError):  # some flags make sense only beside the stored ones
        repeated = load_flags(source, overrides, workdir)
        has_same_preset = basis(repeated.config).preset == origins.get("preset")
        if origins and has_same_preset and _repeats_run(origins["given"], given_values(repeated.config).keys()):
            return repeated
    assert workdir is not None
    path = cache.ensure_local("--workdir", workdir, [CONFIG, ORIGINS]) / CONFIG
    if "base" in files.read(path):  # it would be imported before --no_user_code is read
        raise ValueError(f"{path} must be as its run wrote it, got a `base`: remove it, or pass the file as --config.")
    loaded = load_flags(os.fspath(path), overrides)
    config = loaded.config
    for key in DATA_KEYS:
        is_inherited = setting(config, key).rank < Setting(None).rank
        if is_inherited and config[key] is not None and not os.path.exists(config[key]):
            there = os.path.join(_find_directory(run_path("workdir", workdir)), config[key])
            config.update_from_flattened_dict({key: there} if os.path.exists(there) else {})
    return loaded


def _repeats_run(stored: Set[str], given: Set[str]) -> bool:
    """Return whether a command is the run's own, but for switches such as `early_stopping` that it may turn off."""
    switches = {name for name, key in KEYS.items() if key.on_resume == "free" and not name.startswith("dataset.")}
    return stored - given <= (switches if given else set())


def _read_origins(root: RunPath) -> Mapping[str, Any] | None:
    """Return a stored run's preset and given keys, or {} before version 0.5. None if there is nothing to resume."""
    try:
        if not any(path.name.isdigit() for path in (root / FOLDER).iterdir()) or not (root / CONFIG).exists():
            return None
        if not (root / ORIGINS).exists():
            return {}
        origins = json.loads((root / ORIGINS).read_text())
        return {"preset": origins["preset"], "given": list_given_keys(origins)}
    except Exception:  # a new run, or a fault of a file or of any storage client, which opening the run reports
        return None


def _find_directory(root: RunPath) -> str:
    """Return the folder in which the run was last started, to which its paths are relative; "" if that is unknown."""
    if is_bucket(root):
        return ""
    record = checkpoints.load_newest_record(root)
    return (record.directory or "") if record else ""
