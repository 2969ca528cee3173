"""A Keras 3 model as a task, with BatchNorm, dropout and a regularizer. Its export is a `model.keras`.

KERAS_BACKEND=jax crossover-jax train --task=examples/tasks/keras_task.py:make_task
"""

import jax
import jax.numpy as jnp
import keras
import numpy as np

from crossover_jax.trainer import Loss, Task, Trained, Variables


def quadrants(size: int, seed: int) -> tuple[np.ndarray, np.ndarray]:
    points = np.random.default_rng(seed).normal(size=(size, 2))
    return points, (points.prod(axis=1) > 0).astype(int)


def make_task() -> Task:
    if keras.backend.backend() != "jax":
        raise ValueError(f"KERAS_BACKEND must be jax, got {keras.backend.backend()}.")
    keras.utils.set_random_seed(0)  # all hosts must build the same weights
    hidden = keras.layers.Dense(64, activation="relu", kernel_regularizer=keras.regularizers.L2(1e-4))
    norm = keras.layers.BatchNormalization(momentum=0.9)
    model = keras.Sequential([keras.Input((2,)), hidden, norm, keras.layers.Dropout(0.1), keras.layers.Dense(2)])
    weights = Variables(model.trainable_weights, model.non_trainable_weights)
    initial = jax.tree.map(lambda weight: weight.numpy(), weights)

    def loss(variables: Variables, batch: tuple[jax.Array, jax.Array], *, key: jax.Array, train: bool) -> Loss:
        points, labels = batch
        values = list(zip(jax.tree.leaves(weights), jax.tree.leaves(variables), strict=True))
        # Keras keeps dropout's seeds in variables. Drawn from `key`, they differ on each worker and at each step.
        seeds = [variable for variable in model.variables if variable.name == "seed_generator_state"]
        values += zip(seeds, jax.random.bits(key, (len(seeds), 2)), strict=True)
        with keras.StatelessScope(values, collect_losses=True) as scope:
            logits = model(points, training=train)
            penalty = sum(model.losses)
        losses = keras.losses.sparse_categorical_crossentropy(labels, logits, from_logits=True)
        state = jax.tree.map(scope.get_current_value, weights.state)
        return Loss(losses + penalty, metrics={"accuracy": logits.argmax(-1) == labels}, state=state)

    def export(trained: Trained) -> None:
        jax.tree.map(lambda weight, value: weight.assign(value), weights, trained.variables)
        model.save(trained.folder / "model.keras")

    return Task(
        init=lambda key: jax.tree.map(jnp.zeros_like, initial),
        pretrained=initial,
        loss=loss,
        train_data=quadrants(4096, seed=0),
        eval_data=quadrants(512, seed=1),
        export=export,
    )
