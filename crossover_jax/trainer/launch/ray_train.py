"""The trainer under Ray Train, which starts the processes and restarts them after a failure."""

import logging
import os
import socket
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import ml_collections

from crossover_jax.trainer import checkpoints, processes
from crossover_jax.trainer.checkpoints.resume import SAME, Resume
from crossover_jax.trainer.files import trust
from crossover_jax.trainer.files.paths import RunPath, run_path
from crossover_jax.trainer.files.workdir import Row
from crossover_jax.trainer.hardware.environment import prepare_gpus
from crossover_jax.trainer.hardware.grant import require_granted_accelerators
from crossover_jax.trainer.hooks import StepHook
from crossover_jax.trainer.launch.ray_reports import Reporter
from crossover_jax.trainer.reporting.figures import row_at
from crossover_jax.trainer.settings.checks import with_all_keys
from crossover_jax.trainer.train import train
from crossover_jax.trainer.user_code import CODE_KEYS, ObjectName, with_objects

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
    """Build a `JaxTrainer` whose `fit()` calls `train` on each of Ray's workers. It needs the extra `ray`.

    Ray gets each evaluation, the newest record of metrics every few seconds, and after each save a checkpoint with its
    `checkpoint_step`. That checkpoint is the whole workdir, STORAGE_PATH/NAME/workdir, which `export` takes and whose
    `metrics.jsonl` has all records. Nothing is copied for it. At Ray's notice of a preemption, the run saves once.

    Args:
      config: from `load_config`. A task, algorithm or optimizer that it holds as an object is pickled.
      scaling_config: Ray's workers. Each is one process, with the GPUs that Ray reserves for it.
      run_config: the run's name, its shared storage, and how often Ray restarts it. The same name resumes it.
      resume: how this run may differ from the stored one.
      profile: whether to record steps 10 to 15 in `workdir/profile`.
      wandb: a project of Weights & Biases that gets the metrics too.
      on_step: as for `train`, on every worker.
      should_stop: likewise. Ray counts the stop as a failure, unless it has announced the loss of a node.

    Raises:
      ValueError: if Ray is missing, or `run_config` has storage or a `checkpoint_config` that the trainer cannot use.
    """
    try:
        from ray import cloudpickle
        from ray.train import RunConfig
        from ray.train.v2.jax import JaxTrainer
    except ImportError as error:
        raise ValueError(f"`ray_trainer` needs the extra `ray` ({error}): pip install 'crossover_jax[ray]'.") from error
    run_config = run_config or RunConfig()
    workdir = _find_workdir(run_config)
    trust.require_trusted_code(complete := with_all_keys(config))
    trust.vouch_for_code(complete)  # the workers have other homes, and the run is exported here
    # A pickled config keeps only the names of the user's objects, so the objects are pickled separately.
    objects = {key: config[key].target for key in CODE_KEYS if isinstance(config.get(key), ObjectName)}
    directory = os.getcwd()
    options = {"resume": resume, "profile": profile, "wandb": wandb, "on_step": on_step, "should_stop": should_stop}
    # Unpickling the user's objects may start JAX, which must first be told its devices and peers.
    pickled = cloudpickle.dumps((config, objects, options))

    def train_on_worker() -> Row:
        if os.path.isdir(directory):  # relative paths are the caller's, and Ray has moved to a folder of its own
            os.chdir(directory)
        for name in ("absl", "jax"):  # Ray shows the level INFO, at which orbax logs pages for each save
            logging.getLogger(name).setLevel(logging.WARNING)
        if scaling_config.use_gpu:
            _take_reserved_gpus()
        elif not scaling_config.use_tpu:
            _join_on_cpus()
        prepare_gpus()
        require_granted_accelerators()
        config, objects, options = cloudpickle.loads(pickled)
        return _train_and_report(with_objects(config, **objects), workdir, options)

    return JaxTrainer(train_on_worker, scaling_config=scaling_config, run_config=run_config)


def _find_workdir(run_config: "RunConfig") -> RunPath:
    """Return the workdir inside the storage of Ray's run. Raises `ValueError` for unsupported settings."""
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
    """Initialize distributed JAX among Ray's CPU workers.

    Ray does this only on GPUs and TPUs. A single worker needs it too, because JAX's distributed runtime reports
    SIGTERM.
    """
    import ray.train.collective

    with socket.socket() as probe:
        probe.bind(("", 0))
        address = f"{ray.util.get_node_ip_address()}:{probe.getsockname()[1]}"
    coordinator = ray.train.collective.broadcast_from_rank_zero(address)
    context = ray.train.get_context()
    processes.take_cpu()
    processes.join(coordinator, context.get_world_size(), context.get_world_rank())


def _take_reserved_gpus() -> None:
    """Restrict this process to the GPUs that Ray has reserved for it.

    Ray makes the node's first GPUs visible to each worker, even if it has reserved others. Call this before JAX starts.
    """
    import ray

    os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, ray.get_gpu_ids()))


def _train_and_report(config: ml_collections.ConfigDict, workdir: RunPath, options: dict[str, Any]) -> Row:
    """Train on one of Ray's workers, report to Ray, and return the last record of metrics."""
    reporter = Reporter(WORKDIR, options["on_step"])
    options = options | {"on_step": reporter.on_step}
    try:
        train(config, workdir, on_metrics=reporter.on_metrics, on_checkpoint=reporter.on_checkpoint, **options)
    except Exception as error:
        have_all_stopped = isinstance(error, processes.Preempted) and error.__cause__ is None
        if reporter.has_notice or (have_all_stopped and reporter.look_for_notice()):
            # Block until Ray restarts the run, since raising would count towards `max_failures`. An error that the
            # preemption did not cause will recur after the restart.
            processes.say(f"waiting for Ray to restart the run without the node that it loses, after: {error}")
            threading.Event().wait()
        reporter.wait_for_delivery()
        raise
    reporter.flush()
    # An earlier attempt may have saved the last checkpoint and died before reporting it.
    if not reporter.has_saved and (steps := checkpoints.steps(workdir)):
        if not reporter.records and (record := row_at(workdir, steps[-1])):
            reporter.records.append(record)
        reporter.on_checkpoint(steps[-1], workdir)
    return reporter.records[-1] if reporter.records else {}
