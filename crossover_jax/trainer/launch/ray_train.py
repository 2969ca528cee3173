"""The trainer under Ray Train, which starts the processes and restarts them after a failure."""

import logging
import os
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import ml_collections

from crossover_jax.trainer import checkpoints, processes
from crossover_jax.trainer.checkpoints.resume import SAME, Resume
from crossover_jax.trainer.files.paths import RunPath, run_path
from crossover_jax.trainer.files.workdir import Row
from crossover_jax.trainer.hooks import StepHook
from crossover_jax.trainer.reporting.figures import row_at
from crossover_jax.trainer.train import train
from crossover_jax.trainer.user_code import ObjectName, with_objects

if TYPE_CHECKING:
    from ray.train import RunConfig, ScalingConfig
    from ray.train.v2.jax import JaxTrainer

WORKDIR = "workdir"  # in the folder of Ray's run, outside of which Ray accepts no checkpoint


def ray_trainer(
    config: ml_collections.ConfigDict,
    *,
    scaling_config: "ScalingConfig",
    run_config: "RunConfig | None" = None,
    resume: Resume = SAME,
    profile: bool = False,
    wandb: str | None = None,
    on_step: StepHook | None = None,
    should_stop: Callable[[], bool] | None = None,
) -> "JaxTrainer":
    """A `JaxTrainer` whose `fit()` calls `train` on each of Ray's workers. It needs the extra `ray`.

    Ray gets each record of metrics, and after each save a checkpoint with its `checkpoint_step`. That checkpoint is the
    whole workdir, STORAGE_PATH/NAME/workdir, which `export` takes. Nothing is copied for it.

    Args:
      config: from `load_config`. A task or an algorithm that it holds as an object is pickled.
      scaling_config: Ray's workers, one for each host.
      run_config: the run's name, its shared storage, and how often Ray restarts it. The same name resumes it.
      resume: how this run may differ from the stored one.
      profile: whether to record steps 10 to 15 in `workdir/profile`.
      wandb: a project of Weights & Biases that gets the metrics too.
      on_step: as for `train`, on every worker.
      should_stop: likewise. Ray counts the stop as a failure.

    Raises:
      ValueError: if Ray is missing, or `run_config` has storage or a `checkpoint_config` that the trainer cannot use.
    """
    try:
        from ray.train import RunConfig
        from ray.train.v2.jax import JaxTrainer
    except ImportError as error:
        raise ValueError(f"`ray_trainer` needs the extra `ray` ({error}): pip install 'crossover_jax[ray]'.") from error
    run_config = run_config or RunConfig()
    workdir = _workdir_of(run_config)
    # A pickled config keeps only their names.
    objects = {key: config[key].target for key in ("task", "algorithm") if isinstance(config.get(key), ObjectName)}
    directory = os.getcwd()
    options = {"resume": resume, "profile": profile, "wandb": wandb, "on_step": on_step, "should_stop": should_stop}

    def train_on_worker() -> Row:
        if os.path.isdir(directory):  # relative paths are the caller's, and Ray has moved to a folder of its own
            os.chdir(directory)
        for name in ("absl", "jax"):  # Ray shows the level INFO, at which orbax logs pages for each save
            logging.getLogger(name).setLevel(logging.WARNING)
        if not scaling_config.use_gpu and not scaling_config.use_tpu:
            _join_on_cpus()
        return _train_and_report(with_objects(config, **objects), workdir, options)

    return JaxTrainer(train_on_worker, scaling_config=scaling_config, run_config=run_config)


def _workdir_of(run_config: "RunConfig") -> RunPath:
    retention = run_config.checkpoint_config
    if retention.num_to_keep is not None or retention.checkpoint_score_attribute is not None:
        raise ValueError(
            f"`run_config.checkpoint_config` must be left out, got {retention}: the trainer itself keeps the best "
            "checkpoint and the last `config.checkpoint.keep`."
        )
    if run_config.storage_filesystem is not None:
        raise ValueError(
            f"`run_config.storage_filesystem` must be None, got {run_config.storage_filesystem}: give a shared folder "
            "or gs://BUCKET/FOLDER as `storage_path`."
        )
    storage = run_path("run_config.storage_path", run_config.storage_path.removeprefix("file://"))
    return storage / run_config.name / WORKDIR


def _join_on_cpus() -> None:
    """Ray joins JAX's processes only on GPUs and TPUs. A single one joins too, so that JAX tells it of SIGTERM."""
    import ray.train.collective

    with socket.socket() as probe:
        probe.bind(("", 0))
        address = f"{ray.util.get_node_ip_address()}:{probe.getsockname()[1]}"
    coordinator = ray.train.collective.broadcast_from_rank_zero(address)
    context = ray.train.get_context()
    processes.take_cpu()
    processes.join(coordinator, context.get_world_size(), context.get_world_rank())


def _train_and_report(config: ml_collections.ConfigDict, workdir: RunPath, options: dict[str, Any]) -> Row:
    """Returns the last record. Ray's `report` waits for all workers, and the hooks are called on all alike."""
    import ray.train

    storage = ray.train.get_context().get_storage()
    records: list[Row] = []
    saved_steps: list[int] = []

    def report_metrics(record: Row) -> None:
        records.append(record)
        ray.train.report(record)

    def report_checkpoint(step: int, _: RunPath) -> None:
        saved_steps.append(step)
        record = next((record for record in reversed(records) if record["step"] <= step), {})
        # Not the step's own folder: Ray refuses to resume once a checkpoint that it knows has been deleted.
        checkpoint = ray.train.Checkpoint(f"{storage.experiment_fs_path}/{WORKDIR}", storage.storage_filesystem)
        mode = ray.train.CheckpointUploadMode.NO_UPLOAD
        ray.train.report(record | {"checkpoint_step": step}, checkpoint, checkpoint_upload_mode=mode)

    train(config, workdir, on_metrics=report_metrics, on_checkpoint=report_checkpoint, **options)
    if not saved_steps and (steps := checkpoints.steps(workdir)):  # an earlier start may have died before its report
        if not records and (record := row_at(workdir, steps[-1])):
            records.append(record)
        report_checkpoint(steps[-1], workdir)
    return records[-1] if records else {}
