"""A small model with BatchNorm and dropout in Keras, data-parallel over each island's devices."""

import os

os.environ["KERAS_BACKEND"] = "jax"

import counting
import keras
import keras_adapter
from keras import layers

from crossover_jax import islands


def train(member: islands.Member, folder: str) -> None:
    keras.distribution.set_distribution(keras.distribution.DataParallel())
    keras.utils.set_random_seed(member.seed)
    model = keras.Sequential(
        [
            keras.Input((None,), dtype="int32"),
            layers.Embedding(counting.VOCABULARY, 32),
            layers.BatchNormalization(momentum=0.9),
            layers.Dense(32, "gelu"),
            layers.Dropout(0.1),
            layers.Dense(counting.VOCABULARY),
        ]
    )
    model.compile(keras.optimizers.AdamW(), keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    schedule = keras.optimizers.schedules.CosineDecay(counting.LEARNING_RATE, counting.STEPS)
    callbacks = [
        keras_adapter.Islands(member, folder, counting.STEPS, schedule),
        keras.callbacks.ModelCheckpoint(f"{folder}/model.keras"),
    ]
    data = ((tokens[:, :-1], tokens[:, 1:]) for tokens in counting.batches(member.index, member.seed))
    model.fit(data, epochs=1000, steps_per_epoch=counting.SAVE_EVERY, callbacks=callbacks, shuffle=False, verbose=2)


def load(folder: str) -> tuple[list, counting.Logits]:
    model = keras.saving.load_model(f"{folder}/model.keras")
    return model.get_weights(), model.predict_on_batch


if __name__ == "__main__":
    counting.main(train, load)
