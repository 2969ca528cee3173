"""Sends rows of metrics to Weights & Biases, through its own library: `--wandb=PROJECT`, and `pip install wandb`.

After a resume or rollback, the charts there keep the abandoned steps too. This was tested only against a mock.
"""

import importlib
import pathlib
import secrets
from typing import Any

from crossover_jax.trainer import processes
from crossover_jax.trainer.files.workdir import WANDB_ID, Row


def import_wandb() -> Any:
    """Import and return `wandb`. Raises `ValueError` if it is not installed."""
    try:
        return importlib.import_module("wandb")
    except ImportError as error:
        raise ValueError(f"`--wandb` needs its library: `pip install wandb`, or leave it out; {error}.") from None


class Wandb:
    """Sends the rows that metrics.jsonl and TensorBoard get. If that fails, it logs a warning and the run continues."""

    def __init__(self, workdir: pathlib.Path, config: dict[str, Any], *, project: str, name: str, notes: str):
        id_file = workdir / WANDB_ID
        if not id_file.exists():
            id_file.write_text(secrets.token_hex(4))
        names = {"project": project, "name": name, "notes": notes, "id": id_file.read_text(), "resume": "allow"}
        self._problem = ""
        self._run = self._try(import_wandb().init, **names, dir=str(workdir), config=config)  # None on failure
        if self._run is not None:
            # W&B drops a row whose built-in step goes backwards, as after a resume or a rollback. So the step is logged
            # as an ordinary metric, and made the x axis of all charts.
            self._try(self._run.define_metric, "*", step_metric="step")

    def add(self, row: Row) -> None:
        """Send a record of metrics to Weights & Biases."""
        if self._run is not None:
            self._try(self._run.log, row)

    def close(self) -> None:
        if self._run is not None:
            self._try(self._run.finish)

    def _try(self, call: Any, *args: Any, **keys: Any) -> Any:
        """Call a function of `wandb`, and turn any exception into a warning."""
        try:
            return call(*args, **keys)
        except Exception as error:  # a failure of W&B must never end the run
            problem = f"WARNING: Weights & Biases takes nothing, the run goes on: {type(error).__name__}: {error}"
            if problem != self._problem:
                processes.say(problem)
            self._problem = problem
