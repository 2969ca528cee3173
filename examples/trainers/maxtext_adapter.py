"""MaxText's pre-training as an island: `python maxtext_adapter.py` takes MaxText's own arguments.

`{island}` in them becomes the island's name. MaxText has no hook, so this replaces four of its functions.
"""

import sys

import jax
from absl import app
from etils import epath
from flax import nnx
from maxtext.common import checkpointing
from maxtext.trainers.pre_train import train

from crossover_jax import islands


def schedules(opt_state: nnx.State) -> list[str]:
    """Return the paths of the schedules' step counters in the optimizer's state.

    MaxText drops optax's types. A count beside moments is also the schedule's only in `adam_pax`.
    """
    paths = ["/".join(map(str, path)) for path, _ in nnx.to_flat_state(opt_state)]
    counts = [path for path in paths if path.endswith("count")]
    return [x for x in counts if not any(path.startswith(x.removesuffix("count") + "mu/") for path in paths)] or counts


def attach(member: islands.Member) -> None:
    iteration, save, first_step = train.training_loop_iteration, checkpointing.save_checkpoint, train.get_first_step

    def save_with_member(manager: object, step: int, *args, **kwargs) -> bool:
        member.save(step + 1)  # MaxText names a checkpoint by the index of its last step
        return save(manager, step, *args, **kwargs)

    def read(state: nnx.State) -> tuple[nnx.State, nnx.State]:
        return nnx.filter_state(state["model"], nnx.Param), state["optimizer"]["opt_state"]

    def write(state: nnx.State, params: nnx.State, opt_state: nnx.State) -> None:
        if member.is_done and not member.has_finished:
            params = member.finish(params, opt_state).params
            state["optimizer"]["step"] = jax.tree.map(lambda step: step + 1, state["optimizer"]["step"])
        state["model"], state["optimizer"]["opt_state"] = nnx.merge_state(state["model"], params), opt_state

    def train_and_synchronize(device: dict, host: dict, fixed: dict, **kwargs) -> dict | None:
        """Run one iteration of MaxText's loop, then synchronize with the other islands."""
        config, logger, metrics = fixed["config"], host["metric_logger_instance"], None
        if fixed["steps"] == config.steps:  # the first call
            host["step"] = fixed["start_step"] = first_step(None, device["state"])
            run = {"num_steps": config.steps, "checkpoints": epath.Path(config.checkpoint_dir), "step": host["step"]}
            run["schedules"] = schedules(read(device["state"])[1])
            write(device["state"], *member.start(*read(device["state"]), donate=True, **run))
            logger.learning_rate_schedule = lambda _, rate=logger.learning_rate_schedule: rate(member.run_step)
        if not member.is_done:
            metrics = iteration(device, host, fixed, **kwargs)
            write(device["state"], *member.after_step(*read(device["state"])))
        fixed.update(steps=0 if member.is_done else sys.maxsize, save_checkpoint_on_completion=True)
        return metrics

    train.training_loop_iteration, checkpointing.save_checkpoint = train_and_synchronize, save_with_member
    # MaxText would refuse to resume a fast island that has passed `steps`, or skip its loop.
    train.get_first_step = train.train_utils.validate_completed_steps = lambda *args: 0


def main(member: islands.Member, arguments: list[str]) -> None:
    attach(member)
    seed = [] if any("data_shuffle_seed=" in word for word in arguments) else [f"data_shuffle_seed={member.seed}"]
    app.run(train.main, [word.replace("{island}", member.name) for word in [sys.argv[0], *arguments, *seed]])


if __name__ == "__main__":
    main(islands.Member.from_env(), sys.argv[1:])
