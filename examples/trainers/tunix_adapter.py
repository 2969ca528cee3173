"""`attach(trainer, member)` makes Tunix's `PeftTrainer` an island. Call it after the trainer has its other hooks."""

import jax
from etils import epath
from flax import nnx
from tunix.sft import peft_trainer, utils

from crossover_jax import islands


def attach(trainer: peft_trainer.PeftTrainer, member: islands.Member) -> None:
    trainer.with_training_hooks(Hooks(trainer, member))


class Hooks:
    """Training hooks that synchronize with other islands, then call the earlier hooks: Tunix holds only one set."""

    def __init__(self, trainer: peft_trainer.PeftTrainer, member: islands.Member):
        self.member, self.earlier, self.step = member, trainer.training_hooks, trainer.train_steps
        self.kind = nnx.LoRAParam if utils.is_lora_enabled(trainer.model) else nnx.Param
        self.save, trainer.checkpoint_manager.save = trainer.checkpoint_manager.save, self.save_both
        # The trainer's own variables. Dropout's keys stay out, and LoRA's base is only compared.
        params, self.frozen, statistics, _ = nnx.state(trainer.model, self.kind, nnx.Param, nnx.BatchStat, ...)
        self.variables = params, (trainer.optimizer.opt_state, statistics)

    def __getattr__(self, name: str):
        return getattr(self.earlier, name, lambda *args: None)

    def save_both(self, step: int, *args, **kwargs) -> bool:
        if is_saved := self.save(step, *args, **kwargs):
            self.member.save(step)
        return is_saved

    def update(self, trainer: peft_trainer.PeftTrainer, values: tuple) -> None:
        """Assign values to the trainer's variables, and end its loop if the run is done."""
        jax.tree.map(nnx.Variable.set_value, self.variables, values, is_leaf=lambda x: isinstance(x, nnx.Variable))
        self.step = trainer.train_steps
        trainer.config.max_steps = self.step if self.member.is_done else None

    def on_train_start(self, trainer: peft_trainer.PeftTrainer) -> None:
        root = trainer.config.checkpoint_root_directory
        run = {"num_steps": trainer.config.max_steps, "checkpoints": root and epath.Path(root), "frozen": self.frozen}
        self.update(trainer, self.member.start(*nnx.pure(self.variables), step=self.step, **run))
        self.__getattr__("on_train_start")(trainer)

    def on_train_step_start(self, trainer: peft_trainer.PeftTrainer) -> None:  # also before each micro-batch
        self.update(trainer, self.member.after_step(*nnx.pure(self.variables), trainer.train_steps - self.step))
        self.__getattr__("on_train_step_start")(trainer)

    def on_train_end(self, trainer: peft_trainer.PeftTrainer) -> None:
        if not self.member.has_finished:
            params, (opt_state, statistics) = nnx.pure(self.variables)
            ending = self.member.finish(params, (opt_state, statistics), statistics)
            self.update(trainer, (ending.params, (opt_state, ending.model_state)))
            self.save_both(self.step + 1, trainer.model, trainer.optimizer, self.kind is nnx.LoRAParam, force=True)
        self.__getattr__("on_train_end")(trainer)
