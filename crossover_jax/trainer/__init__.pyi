# The public names for type checkers and editors, which cannot follow the lazy imports of `__init__.py`.

from typing import Any

from crossover_jax.trainer.checkpoints.resume import Resume as Resume
from crossover_jax.trainer.core.step import Diverged as Diverged
from crossover_jax.trainer.export import export as export
from crossover_jax.trainer.exported_model import load_model as load_model
from crossover_jax.trainer.launch.ray_train import ray_trainer as ray_trainer
from crossover_jax.trainer.planning.inspection import inspect_data as inspect_data
from crossover_jax.trainer.processes import Preempted as Preempted
from crossover_jax.trainer.settings.loading import load_config as load_config
from crossover_jax.trainer.task import Loss as Loss
from crossover_jax.trainer.task import Task as Task
from crossover_jax.trainer.task import Trained as Trained
from crossover_jax.trainer.task import Variables as Variables
from crossover_jax.trainer.tasks.nnx import nnx_task as nnx_task
from crossover_jax.trainer.train import train as train

def __getattr__(name: str) -> Any: ...  # the functions of extensions
