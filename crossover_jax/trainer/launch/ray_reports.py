"""Reports metrics and checkpoints to Ray Train, and polls it for preemption notices, without stalling training.

Each call to Ray is a barrier of all workers, and Ray accepts one report every two seconds. So workers contact Ray only
every few seconds (a "look"), after a step that process 0 has chosen in advance.
"""

import time
from typing import TYPE_CHECKING

from crossover_jax.trainer import processes
from crossover_jax.trainer.files.paths import RunPath
from crossover_jax.trainer.files.workdir import Row
from crossover_jax.trainer.hooks import SAVE, Step, StepHook

if TYPE_CHECKING:
    from ray.train import Checkpoint

LOOK_SECONDS = 2  # between two looks for a notice of preemption, which may come only 30 s ahead
REPORT_SECONDS = 5  # the minimum time between reports of training metrics; evaluations are reported at once
DELIVERY_SECONDS = 30  # how long a failing worker waits for Ray to receive its reports


class Reporter:
    """Hooks of `train` that report metrics and checkpoints to Ray. `folder` is the workdir's name in Ray's run."""

    def __init__(self, folder: str, on_step: StepHook | None):
        import ray.train

        storage = ray.train.get_context().get_storage()
        # Report the whole workdir as the checkpoint. A step's folder is deleted later, and Ray would then refuse to
        # resume.
        self._checkpoint = ray.train.Checkpoint(f"{storage.experiment_fs_path}/{folder}", storage.storage_filesystem)
        self._users_hook = on_step
        self.records: list[Row] = []
        self.has_saved = False
        self.has_notice = False
        self._unreported: Row | None = None
        self._steps_since_look = 0
        self._steps_between_looks = 1
        self._looked_at = self._reported_at = time.monotonic()

    def on_step(self, step: Step) -> object:
        """Call the user's hook, report to Ray now and then, and ask for a checkpoint before a preemption."""
        if self._users_hook is not None:
            self._users_hook(step)
        self._steps_since_look += 1
        if self._steps_since_look < self._steps_between_looks:
            return None
        if self._plan_next_look():
            self.flush()
        if self.has_notice or not self.look_for_notice():
            return None
        processes.say(f"Ray will lose a node of this run: saving step {step.number}, and training on until then")
        return SAVE

    def on_metrics(self, record: Row) -> None:
        """Keep a record of metrics, and report it to Ray at once if it has an evaluation."""
        self.records.append(record)
        self._unreported = record
        if "eval/mean/loss" in record:
            self.flush()

    def on_checkpoint(self, step: int, _: RunPath) -> None:
        """Report a saved checkpoint to Ray, with the latest metrics up to its step."""
        self.has_saved = True
        record = next((record for record in reversed(self.records) if record["step"] <= step), {})
        self._report(record | {"checkpoint_step": step}, self._checkpoint)

    def flush(self) -> None:
        """Report the newest record, unless Ray has it."""
        if self._unreported is not None:
            self._report(self._unreported)
            self._unreported = None

    def wait_for_delivery(self) -> None:
        """Wait until Ray has received all reports, since it drops the rest when a worker raises."""
        import ray.train

        ray.train.get_all_reported_checkpoints(timeout_s=DELIVERY_SECONDS)

    def look_for_notice(self) -> bool:
        """Ask Ray whether a node of this run is about to be preempted."""
        import ray.train

        self.has_notice = ray.train.get_preemption_info() is not None
        return self.has_notice

    def _plan_next_look(self) -> bool:
        """Agree on the steps until the next check for preemption, and return whether a report is due."""
        import ray.train.collective

        now = time.monotonic()
        at_this_pace = int(self._steps_since_look * LOOK_SECONDS / max(now - self._looked_at, 1e-6))
        # The interval at most doubles, because the first steps are dispatched faster than they are computed.
        num_steps = max(1, min(at_this_pace, 2 * self._steps_since_look))
        plan = (num_steps, now - self._reported_at >= REPORT_SECONDS)
        self._steps_between_looks, is_report_due = ray.train.collective.broadcast_from_rank_zero(plan)
        self._steps_since_look = 0
        self._looked_at = now
        return is_report_due

    def _report(self, metrics: Row, checkpoint: "Checkpoint | None" = None) -> None:
        """Send metrics and an optional checkpoint to Ray, without blocking."""
        import ray.train

        # Only ASYNC mode waits for Ray in a background thread. The files are in place, so the upload does nothing.
        ray.train.report(
            metrics,
            checkpoint,
            checkpoint_upload_mode=ray.train.CheckpointUploadMode.ASYNC,
            checkpoint_upload_fn=lambda checkpoint, _: checkpoint,
            delete_local_checkpoint_after_upload=False,
        )
        self._reported_at = time.monotonic()
