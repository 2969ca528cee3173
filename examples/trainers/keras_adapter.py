"""`model.fit(..., callbacks=[Islands(member, folder, steps, schedule)])` makes Keras on JAX an island.

It takes the place of `BackupAndRestore`, and stands before the callbacks that save. Give `fit` epochs to spare: a fast
island takes more than `steps` steps.
"""

from collections.abc import Callable

import keras

from crossover_jax import islands


class Islands(keras.callbacks.BackupAndRestore):
    """A Keras callback that synchronizes the model with other islands, and saves and restores it.

    `schedule` sets the learning rate: one inside the optimizer would share its counter with Adam's moments.
    """

    def __init__(self, member: islands.Member, folder: str, steps: int, schedule: Callable | None = None):
        super().__init__(folder, double_checkpoint=True, delete_checkpoint=False)
        self.member, self.steps, self.schedule = member, steps, schedule

    def read(self, variables: tuple) -> tuple:
        """Return the variables' values. During an epoch they are empty until `self.model` is read."""
        return keras.tree.map_structure(lambda variable: variable.value, variables)

    def write(self, variables: tuple, values: tuple) -> None:
        """Assign values to the variables, set the learning rate, and stop `fit` if the run is done."""
        keras.tree.map_structure(lambda variable, value: variable.assign(value), variables, values)
        self.step = int(self.model.optimizer.iterations)
        self.model.stop_training |= self.member.is_done
        if self.schedule:
            self.model.optimizer.learning_rate = self.schedule(self.member.run_step)

    def on_train_begin(self, logs: dict | None = None) -> None:
        if self.member.has_finished:
            raise ValueError("a member's run ends with its `fit`: give another `fit` a new member, roster and folder.")
        super().on_train_begin(logs)
        model, optimizer = self.model, self.model.optimizer
        if isinstance(optimizer.get_config().get("learning_rate"), dict):
            raise ValueError("the optimizer must have a number as its learning rate: give the schedule to `Islands`.")
        statistics = [x for x in model.non_trainable_weights if x.name.startswith("moving_")]
        frozen = [x.value for x in model.non_trainable_weights if not x.name.startswith("moving_")]
        self.shared = model.trainable_variables, optimizer.variables + statistics
        self.averaged = model.trainable_variables, optimizer.variables * optimizer.use_ema + statistics
        run = {"num_steps": self.steps, "checkpoints": self.backup_dir, "step": int(optimizer.iterations)}
        self.write(
            self.shared, self.member.start(*self.read(self.shared), frozen=frozen, donate=True, schedules=(), **run)
        )
        if self.member.has_finished:  # callbacks may yet have to save: end one more epoch, and undo its only step
            model._initial_epoch -= 1
            self.final = model.get_weights(), [x.numpy() for x in optimizer.variables]

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        if self.member.has_finished:
            self.write((self.model.weights, self.model.optimizer.variables), self.final)
        elif steps := int(self.model.optimizer.iterations) - self.step:
            self.write(self.shared, self.member.after_step(*self.read(self.shared), steps))

    def on_epoch_end(self, epoch: int, logs: dict | None = None) -> None:
        if self.member.is_done or epoch + 1 == self.params["epochs"]:
            ending = self.member.finish(*self.read(self.shared), self.read(self.averaged)[1])
            self.write(self.averaged, (ending.params, ending.model_state))
        self.member.save(self.step)
        super().on_epoch_end(epoch, logs)

    def on_train_end(self, logs: dict | None = None) -> None:
        if not self.member.has_finished:  # another callback has stopped `fit`
            self.on_epoch_end(self.params["epochs"] - 1)
