"""A user's files for the stored runs from version 0.3 on. Each archive holds those that its command names."""

import json

import ml_dtypes
import numpy as np
import safetensors.numpy
from PIL import Image

MODEL = {
    "model_type": "llama",
    "vocab_size": 257,
    "hidden_size": 4,
    "intermediate_size": 8,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "tie_word_embeddings": True,
    "bos_token_id": None,
    "eos_token_id": 256,
}
TASK = """import jax
import numpy as np

from crossover_jax.trainer.task import Task


def loss(variables, batch, *, key, train):
    return (batch["x"] @ variables.params["slope"] - batch["y"]) ** 2


def make_task():
    x = np.random.RandomState(0).randint(-4, 5, (1024, 3)).astype(np.float32)
    y = x @ np.float32([1, -2, 3])
    return Task(
        init=lambda key: {"slope": jax.random.normal(key, (3,))},
        loss=loss,
        train_data={"x": x[128:], "y": y[128:]},
        eval_data={"x": x[:128], "y": y[:128]},
    )
"""
SITES = """import numpy as np

from crossover_jax.trainer import Task


def loss(variables, batch, *, key, train):
    return (batch["x"] * variables.params["slope"].sum() - batch["y"]) ** 2


def site(rows, slope):
    x = np.resize(np.float32([-1, 1]), rows)
    data = {"x": x, "y": slope * x}
    return Task(init=lambda key: {"slope": np.zeros(8, np.float32)}, loss=loss, train_data=data, eval_data=data)


def large():
    return site(768, 1)


def small():
    return site(128, -1)
"""
NNX_TASK = """import numpy as np
import optax
from flax import nnx

from crossover_jax.trainer import Loss, nnx_task


def make_model(rngs):
    layers = nnx.Linear(4, 8, use_bias=False, rngs=rngs), nnx.BatchNorm(8, rngs=rngs), nnx.relu
    return nnx.Sequential(*layers, nnx.Dropout(0.25, rngs=rngs), nnx.Linear(8, 2, rngs=rngs))


def loss(model, batch):
    logits = model(batch["x"])
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])
    return Loss(losses, metrics={"accuracy": logits.argmax(-1) == batch["label"]})


def make_task():
    x = np.random.RandomState(0).randint(-4, 5, (1024, 4)).astype(np.float32)
    label = (x.sum(1) > 0).astype(np.int32)
    train, held_out = ({"x": x[part], "label": label[part]} for part in (slice(128, None), slice(128)))
    return nnx_task(make_model, loss, train_data=train, eval_data=held_out)
"""
# Version 0.6 chose what Muon and weight decay act on by names and shapes, and these mislead it.
# Version 0.7 takes `depthwise` and `last` for hidden matrices, and lets `rates` decay.
OTHER_ROLES = """import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.trainer import Task

SHAPES = {"depthwise": (2, 1, 4), "hidden": (4, 4), "rates": (4, 2), "last": (4, 2)}


def init(key):
    return {name: jax.random.normal(jax.random.fold_in(key, i), SHAPES[name]) / 2 for i, name in enumerate(SHAPES)}


def loss(variables, batch, *, key, train):
    p, numbers = variables.params, ("NWC", "WIO", "NWC")
    x = jax.lax.conv_general_dilated(batch, p["depthwise"], (1,), "VALID", None, None, numbers, 4)[:, 0]
    x = jnp.tanh(x @ p["hidden"])
    x = jnp.einsum("bdn,bn->bd", jnp.exp(x[..., None] * p["rates"][None]), x[:, :2])
    return jnp.square(x @ p["last"] @ np.float32([[1, 1], [1, -1]]) - batch[:, 0, :2]).mean(1)


def make_task():
    x = np.random.RandomState(0).randint(-4, 5, (1024, 2, 4)).astype(np.float32) / 4
    return Task(init=init, loss=loss, train_data=x[128:], eval_data=x[:128])
"""
# Only large checkpoints hold φ and its momentum once.
AS_IF_LARGE = """

from crossover_jax.trainer.checkpoints import omissions

omissions.LARGE = 0
"""
MISLEADING_NAMES = """import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn

from crossover_jax.trainer import Task


class Model(nn.Module):
    @nn.compact
    def __call__(self, x, group):
        x = nn.Dense(8, name="stem")(x) + self.param("codes", nn.initializers.normal(0.5), (5, 8))[group]
        x = jnp.tanh(nn.DenseGeneral((2, 4), name="q_proj")(x)).reshape(-1, 8)
        x = jnp.tanh(x @ self.param("upscale", nn.initializers.lecun_normal(), (8, 8)))
        return nn.Dense(2, name="label")(x), nn.Dense(3, name="target")(x)


def loss(variables, batch, *, key, train):
    logits, target = Model().apply({"params": variables.params}, batch["x"], batch["group"])
    squared_error = jnp.square(target - batch["x"][:, :3]).mean(1)
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"]) + squared_error


def make_task():
    x = np.random.RandomState(0).randint(-4, 5, (1024, 4)).astype(np.float32) / 4
    data = {"x": x, "group": np.arange(1024, dtype=np.int32) % 5, "label": (x.sum(1) > 0).astype(np.int32)}
    return Task(
        init=lambda key: Model().init(key, x[:1], data["group"][:1])["params"],
        loss=loss,
        train_data={name: column[128:] for name, column in data.items()},
        eval_data={name: column[:128] for name, column in data.items()},
    )
"""
# The loss clips a trained matrix and moves a frozen one. Version 0.5 dropped both writes.
WRITING_TASK = """import jax.numpy as jnp
import numpy as np
from flax import nnx

from crossover_jax.trainer import nnx_task


class Model(nnx.Module):
    def __init__(self, rngs):
        self.online, self.target = nnx.Linear(4, 2, rngs=rngs), nnx.Linear(4, 2, rngs=rngs)


def loss(model, batch):
    errors = model.online(batch["x"]) - batch["x"][:, :2] - 0.1 * model.target(batch["x"])
    model.online.kernel[...] = jnp.clip(model.online.kernel[...], -0.9, 0.9)
    model.target.kernel[...] = 0.9 * model.target.kernel[...] + 0.1 * model.online.kernel[...]
    return jnp.square(errors).mean(1)


def make_task():
    x = np.random.RandomState(0).randint(-4, 5, (1024, 4)).astype(np.float32) / 4
    trained = nnx.All(nnx.Param, nnx.PathContains("online"))
    return nnx_task(Model, loss, wrt=trained, train_data={"x": x[128:]}, eval_data={"x": x[:128]})
"""
HALF_PRECISION_TASK = """import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.trainer import Task


def init(key):
    return {"w": jax.random.normal(key, (4, 8), jnp.bfloat16) / 2, "v": jnp.full((8, 2), 0.25, jnp.bfloat16)}


def loss(variables, batch, *, key, train):
    return jnp.square(jnp.tanh(batch @ variables.params["w"]) @ variables.params["v"] - batch[:, :2]).mean(1)


def make_task():
    x = np.random.RandomState(0).randint(-4, 5, (1024, 4)).astype(np.float32) / 4
    return Task(init=init, loss=loss, train_data=x[128:], eval_data=x[:128])
"""
# One arm for each key whose value for new runs went into the names of folders. The last has its rate tuned.
ARMS = """arms:
  AllReduce: {algorithm: allreduce, optimizer: adamw, schedule.learning_rate: 0.01}
  Muon: {optimizer: muon, schedule.learning_rate: 0.01}
  DiLoCo: {algorithm: diloco, diloco.every: 2, schedule.learning_rate: 0.01}
  gossip: {algorithm: crossover, optimizer: gossip_adamw}
tune: [0.01, 0.03]
seeds: 1
"""
ALGORITHM = """import crossover_jax as cj


def make_algorithm(optimizer, local_steps=1):
    return cj.local_sgd(optimizer, local_steps)
"""


def write_model(folder, **sizes):
    from crossover_jax.finetuning.huggingface import tokenizer  # the other inputs need no extension
    from tests.finetuning.language import tiny

    fields = MODEL | sizes
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(fields))
    tokenizer.of_bytes().save(folder)
    tensors = tiny.make_random_tensors(tiny.list_tensor_shapes(fields), ml_dtypes.bfloat16)
    safetensors.numpy.save_file(tensors, folder / "model.safetensors", {"format": "pt"})


def write_chats(path):
    with open(path, "w") as file:
        for n in range(240):
            messages = [{"role": "user", "content": f"Double {n}"}, {"role": "assistant", "content": str(2 * n)}]
            print(json.dumps({"messages": messages}), file=file)


def write_instructions(path):
    """With a column that version 0.3 ignores."""
    with open(path, "w") as file:
        for n in range(240):
            print(json.dumps({"instruction": f"Add {n}", "output": str(n + 1), "history": [["Say 1", "1"]]}), file=file)


def write_talks(folder):
    """Version 0.4 trains on both files, and later ones hold out the second."""
    folder.mkdir()
    write_chats(folder / "chat.jsonl")
    lines = (folder / "chat.jsonl").read_text().splitlines(keepends=True)
    (folder / "chat.jsonl").write_text("".join(lines[:200]))
    (folder / "chat_test.jsonl").write_text("".join(lines[200:]))


def write_captions(path):
    """With a column that version 0.3 ignores, and later ones refuse."""
    with open(path, "w") as file:
        for n in range(240):
            print(json.dumps({"instruction": f"Add {n}", "output": str(n + 1), "image": f"{n}.png"}), file=file)


def write_notes(path):
    path.write_text("".join(f"Worker {n} sends segment {n % 7} to worker {n + 1}.\n\n" for n in range(120)))


def write_photos(folder):
    rng = np.random.RandomState(0)
    for name, lowest in (("dark", 0), ("light", 100)):
        (folder / name).mkdir(parents=True)
        for number in range(24):
            pixels = rng.randint(lowest, lowest + 156, (4, 4, 3)).astype(np.uint8)
            Image.fromarray(pixels).save(folder / name / f"{number}.png")


def write_deep(folder):
    """Images of 10 bits in files of 16, which versions after 0.3 scale to their range."""
    rng = np.random.RandomState(0)
    for name, lowest in (("dark", 0), ("light", 400)):
        (folder / name).mkdir(parents=True)
        for number in range(24):
            Image.fromarray(rng.randint(lowest, lowest + 624, (4, 4)).astype(np.uint16)).save(
                folder / name / f"{number}.png"
            )


def write_scans(folder):
    """With a column that splits the table from version 0.12 on."""
    folder.mkdir()
    rng, lines = np.random.RandomState(0), ["file,label,Is Test"]
    for number in range(48):
        name, lowest = (("dark", 0), ("light", 100))[number % 2]
        Image.fromarray(rng.randint(lowest, lowest + 156, (4, 4, 3)).astype(np.uint8)).save(folder / f"{number}.png")
        lines.append(f"{number}.png,{name},{'yes' if number < 8 else 'no'}")
    (folder / "labels.csv").write_text("\n".join(lines) + "\n")


WRITERS = {
    "base": write_model,
    "chat.jsonl": write_chats,
    "instructions.jsonl": write_instructions,
    "notes.txt": write_notes,
    "talks": write_talks,
    "captions.jsonl": write_captions,
    "photos": write_photos,
    "deep": write_deep,
    "scans": write_scans,
    "writes.py": lambda path: path.write_text(WRITING_TASK),
    "half.py": lambda path: path.write_text(HALF_PRECISION_TASK),
    "arms.yaml": lambda path: path.write_text(ARMS),
    "slope.py": lambda path: path.write_text(TASK),
    "sites.py": lambda path: path.write_text(SITES),
    "mlp.py": lambda path: path.write_text(NNX_TASK),
    "heads.py": lambda path: path.write_text(MISLEADING_NAMES),
    "large.py": lambda path: path.write_text(MISLEADING_NAMES + AS_IF_LARGE),
    "filters.py": lambda path: path.write_text(OTHER_ROLES),
    "local.py": lambda path: path.write_text(ALGORITHM),
    "wide": lambda folder: write_model(folder, hidden_size=16, intermediate_size=16, num_hidden_layers=1),
}
