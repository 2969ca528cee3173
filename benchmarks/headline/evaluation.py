"""The one evaluator of all arms: the held-out loss of a saved adapter on each text."""

import pathlib

import jax
import numpy as np

from benchmarks.headline.inputs import config_of
from benchmarks.headline.recording import Adapter
from benchmarks.headline.settings import Settings
from crossover_jax.trainer.huggingface import weights
from crossover_jax.trainer.task import Variables
from crossover_jax.trainer.tasks import language, variables


class Evaluator:
    """Holds the base model and the held-out rows."""

    def __init__(self, settings: Settings):
        task = language.make_task(config_of(settings), with_data=False)
        self._names = [pathlib.Path(text).stem for text in settings.texts]
        self._first = jax.tree.map(variables.on_host, task.pretrained.params)
        self._frozen = jax.device_put(jax.tree.map(variables.on_host, task.frozen))
        with np.load(settings.held_out) as stored:
            self._rows = dict(stored)

        @jax.jit
        def sums(model: Variables, row: dict[str, np.ndarray]) -> tuple[jax.Array, jax.Array]:
            loss = task.loss(model, row, key=jax.random.key(0), train=False)
            return (loss.value * loss.weight).sum(), loss.weight.sum()

        self._sums = sums
        self.first_losses = self.losses(weights.as_named(self._first))

    def losses(self, adapter: Adapter) -> dict[str, float]:
        """Nats per token on each text, and their mean as "loss"."""

        def stacked(keys: tuple, like: np.ndarray) -> np.ndarray:
            path = tuple(key.key for key in keys)
            return np.stack([adapter[weights.tensor_name(path, layer)] for layer in range(len(like))])

        params = jax.device_put(jax.tree.map_with_path(stacked, self._first))
        model = Variables(params, frozen=self._frozen)
        by_text = {}
        for text, name in enumerate(self._names):
            sums = []
            for row in range(self._rows["tokens"].shape[1]):
                sums.append(self._sums(model, {key: array[text, row, None] for key, array in self._rows.items()}))
            total, tokens = np.sum(jax.device_get(sums), axis=0, dtype=np.float64)
            by_text[f"loss_{name}"] = float(total / tokens)
        return {"loss": float(np.mean(list(by_text.values()))), **by_text}
