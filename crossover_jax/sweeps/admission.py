"""Validates one combination of a sweep's settings (an arm), as far as possible without devices, model or data."""

import contextlib
import glob
import importlib.util
import os
import pathlib
import re
import sys
import warnings

import jax
import optax

from crossover_jax.sweeps.inputs import data_paths
from crossover_jax.trainer import user_code
from crossover_jax.trainer.configs.config import derive, is_given
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import make_algorithm
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.core.program import count_steps
from crossover_jax.trainer.processes.log import silence
from crossover_jax.trainer.settings.checks import as_json, check_settings
from crossover_jax.trainer.settings.link import parse_link
from crossover_jax.trainer.settings.optimizer import with_optimizer
from crossover_jax.trainer.settings.sizes import fill_sizes

# These layers are large enough for every algorithm, so a failure to build one must be due to the config.
MOCK_MODEL = {f"layer{index}": jax.ShapeDtypeStruct((4096, 4096), "float32") for index in range(8)}


def check_arm(config: Plan) -> None:
    """Check a sweep's config without training, and raise the `ValueError` with which its runs would fail."""
    # Stay silent: the runs repeat these warnings, and with --commands stdout must hold only commands.
    with silence(), warnings.catch_warnings(action="ignore"), contextlib.redirect_stdout(sys.stderr):
        config = fill_sizes(config, num_hosts=1, devices_per_host=1)
        config = with_optimizer(config, config.num_workers)
        check_settings(config)
        _check_sizes(config)
        _check_data(config)
        if config.task is not None:
            _check_task(config.task)
        if config.link is not None:
            parse_link(config.link)
        if config.num_workers > 1 and not user_code.is_user_code(config.algorithm):
            _check_algorithm(config)


def _check_algorithm(config: Plan) -> None:
    """Check that the algorithm can be built, by tracing its `init` on a mock model."""
    config = derive(config, {"relative": None})  # weight deltas depend on the task, which is not loaded here
    needs_real_model = config.optimizer == "muon" or config.relative_steps or user_code.is_user_code(config.optimizer)
    optimizer = optax.adam(0.0) if needs_real_model else make_optimizer(config, num_steps=1)
    jax.eval_shape(make_algorithm(config, optimizer, MOCK_MODEL).init, MOCK_MODEL)


def _check_sizes(config: Plan) -> None:
    """Check that the period divides the steps, and that workers and micro-batches divide the batch."""
    count_steps(config, range(1))  # refuses steps that are no multiple of the period
    are_workers_fixed = config.simulate == "yes" or is_given(config, "num_workers")
    parts = config.num_workers * config.micro_batches
    if is_given(config, "batch_size") and are_workers_fixed and config.batch_size % parts:
        raise ValueError(
            f"`config.batch_size` must be a multiple of {parts}, for {config.num_workers} workers with "
            f"{config.micro_batches} micro-batch(es) each, got {config.batch_size}."
        )


def _check_data(config: Plan) -> None:
    """Check that the relative paths of the data exist.

    Absolute paths are skipped, since they may exist only on the machines that a scheduler picks. So are the paths of a
    user's task, which may interpret them in any way.
    """
    for path in map(os.path.expanduser, data_paths(as_json(config)) if config.task is None else []):
        if not (os.path.isabs(path) or os.path.exists(path) or glob.glob(path, recursive=True)):
            raise ValueError(f"the data must be a file, a folder or a pattern of files, got {path}, which is none.")


def _check_task(name: str) -> None:
    """Check that the task's file and function exist, without running code that may read data or take a GPU."""
    source, function = user_code.split(name)
    path = pathlib.Path(source).expanduser()
    package = source.partition(".")[0]
    is_module = path.suffix != ".py"
    is_local = os.path.exists(package) or os.path.exists(f"{package}.py")
    if not (is_local or importlib.util.find_spec(package) if is_module else path.is_file()):
        raise ValueError(f"`--task` must name a Python file or a module, got {source}, which does not exist.")
    if is_module:
        return
    with user_code.locate_errors(f"importing --task={source}"):
        compile(path.read_bytes(), source, "exec")
    if not re.search(rf"\b{function}\b|import \*", path.read_text(errors="replace")):
        raise ValueError(
            f"`--task` must name a function of {source}, got {function!r}: write --task={source}:FUNCTION."
        )
