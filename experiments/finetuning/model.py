"""The study's language model and its rows of tokens, as two problems: the top layers, or adapters of all layers."""

import functools
import hashlib
import pathlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.finetuning.models import causal_lm, rope
from crossover_jax.finetuning.models.attention import Visible
from crossover_jax.finetuning.models.cross_entropy import cross_entropy
from crossover_jax.finetuning.tasks import language
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.tasks import variables

PyTree = Any
TOP = 2  # layers that are trained without LoRA
RANK = 16


class Problem(NamedTuple):
    """What a run trains. `inputs` and `labels` begin with the axes `[texts, rows, length]`."""

    first: Callable[[int], PyTree]  # the parameters for a seed
    loss: Callable[..., jax.Array]  # of parameters, frozen weights, inputs and labels
    frozen: PyTree
    inputs: np.ndarray
    labels: np.ndarray


class Model:
    """A pretrained model, and `num_rows` random rows of each text.

    The output layer is cut to the tokens in these rows: whole, it would take most of a step of the top layers.
    """

    def __init__(self, name: str, texts: Sequence[pathlib.Path], num_rows: int, length: int, cache: pathlib.Path):
        config = default.get_config()
        config.model.name = name
        config.model.options = {"dtype": "float32"}
        config.lora.rank = RANK
        self._model = language.model_of(config)
        self._with_adapters, _, _ = self._model.abstract()
        stored = self._model.stored_variables().frozen
        self.weights = jax.tree.map(lambda x: jnp.asarray(variables.on_host(x), jnp.float32), stored)
        config.lora.rank = None
        self._graphdef, _, _ = language.model_of(config).abstract()
        self.whole = causal_lm.merge(self._graphdef, self.weights, {})
        if any(self.whole.architecture.windows):
            raise ValueError(f"`--model` must attend to all earlier tokens, got {name}, which has sliding windows.")

        self.tokens = np.stack([self._rows_of(path, num_rows, length + 1) for path in texts])
        self.vocabulary, labels = np.unique(self.tokens[..., 1:], return_inverse=True)
        self._labels = labels.astype(np.int32)
        self._frozen = self.weights, self.whole.head[self.vocabulary]
        digest = hashlib.sha256(f"{name} {self.tokens.shape}".encode() + self.tokens.tobytes()).hexdigest()
        self._hidden_file = cache / f"hidden-{digest[:12]}.npy"

    def _rows_of(self, path: pathlib.Path, count: int, length: int) -> np.ndarray:
        ids = np.array(self._model.source.tokenizer.encode(path.read_text(encoding="utf-8-sig", errors="replace")))
        if len(ids) < count * length:
            raise ValueError(f"{path} must have {count * length} tokens, got {len(ids)}: name a longer text.")
        rows = ids[: len(ids) // length * length].reshape(-1, length)
        return np.random.default_rng(0).permutation(rows)[:count]

    @functools.cached_property
    def top_layers(self) -> Problem:
        first = jax.tree.map(lambda x: x[-TOP:], self.weights["layers"])
        return Problem(lambda seed: first, self._loss_of_top, self._frozen, self._below_top(), self._labels)

    @functools.cached_property
    def lora(self) -> Problem:
        first = jax.jit(lambda seed: self._model.build(jax.random.key(seed))[2])
        return Problem(first, self._loss_of_adapters, self._frozen, self.tokens[..., :-1], self._labels)

    def _through(self, layers: PyTree, weights: PyTree, x: jax.Array) -> jax.Array:
        """Hidden states after a stack of layers."""
        model = causal_lm.merge(self._graphdef, weights | {"layers": layers}, {})
        positions = jnp.indices(x.shape[:2])[1]
        rotation = rope.rotation(model.architecture.rope, positions)
        context = causal_lm.Context(rotation, Visible(None, None, None), None, None)
        return jax.lax.scan(lambda x, layer: (layer(x, context)[0], None), x, model.layers, unroll=TOP)[0]

    def _below_top(self) -> np.ndarray:
        """What the frozen layers make of all rows. It is computed once, and kept in a file."""
        if not self._hidden_file.exists():
            layers = jax.tree.map(lambda x: x[:-TOP], self.weights["layers"])
            below = functools.partial(jax.jit(self._through), layers, self.weights)
            inputs = self.tokens[..., :-1]
            batches = inputs.reshape(-1, 2 * len(inputs), inputs.shape[-1])
            hidden = np.stack([np.asarray(below(self.weights["embed_tokens"][rows])) for rows in batches])
            unfinished = self._hidden_file.with_name("unfinished.npy")
            np.save(unfinished, hidden.reshape(*inputs.shape, -1))
            unfinished.replace(self._hidden_file)
        return np.load(self._hidden_file)

    def _loss_of_top(self, layers: PyTree, frozen: PyTree, hidden: jax.Array, labels: jax.Array) -> jax.Array:
        weights, head = frozen
        hidden = self._through(layers, weights, hidden)
        hidden = causal_lm.rms_norm(hidden, weights["norm"], self.whole.architecture.rms_norm_eps)
        return cross_entropy(hidden, head, labels)[0].mean()

    def _loss_of_adapters(self, adapters: PyTree, frozen: PyTree, tokens: jax.Array, labels: jax.Array) -> jax.Array:
        weights, head = frozen
        model = causal_lm.merge(self._with_adapters, weights, adapters)
        hidden = model(tokens, jnp.indices(tokens.shape)[1], jnp.ones_like(tokens))
        return cross_entropy(hidden, head, labels)[0].mean()
