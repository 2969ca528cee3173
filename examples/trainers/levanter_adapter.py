"""`state = attach(trainer, state, member)` makes Levanter's `Trainer` an island."""

import dataclasses
import sys

import equinox as eqx
from etils import epath
from levanter.callbacks import StepInfo
from levanter.trainer import Trainer
from levanter.trainer_state import TrainerState

from crossover_jax import islands


def attach(trainer: Trainer, state: TrainerState, member: islands.Member) -> TrainerState:
    checkpointer = trainer._checkpointer  # no hook tells whether a step is saved
    save = checkpointer.save_checkpoint

    def save_with_member(tree: TrainerState, step: int, *args, **kwargs) -> None:
        member.save(step + 1)  # Levanter names a checkpoint by the index of its last step
        save(tree, step, *args, **kwargs)

    def update_state(state: TrainerState, params: eqx.Module, opt_state: tuple) -> TrainerState:
        """Put new parameters into Levanter's state. When the run is done, take the final model and end the loop."""
        if member.is_done and not member.has_finished:
            ending = member.finish(params, opt_state, state.model_averaging)
            params = ending.params
            state = dataclasses.replace(state, step=state.step + 1, model_averaging=ending.model_state)
        trainer.config.num_train_steps = int(state.step) if member.is_done else sys.maxsize
        return dataclasses.replace(state, model=eqx.combine(params, state.model), opt_state=opt_state)

    def after_step(info: StepInfo) -> None:
        if not member.has_finished:  # Levanter calls all hooks once more, and so saves the mean
            info.state = update_state(info.state, *member.after_step(info.state.trainable_model, info.opt_state))

    checkpointer.save_checkpoint = save_with_member
    trainer.add_hook(after_step)
    frozen = eqx.filter(state.model, state.is_trainable, inverse=True)
    run = {"num_steps": trainer.num_train_steps, "checkpoints": epath.Path(checkpointer.base_path), "frozen": frozen}
    return update_state(
        state, *member.start(state.trainable_model, state.opt_state, step=int(state.step), donate=True, **run)
    )
