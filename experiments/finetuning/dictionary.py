"""`make finetune`: two workers teach SmolLM2-135M-Instruct by LoRA to define words as a dictionary of 1913 does.

The text is the GNU Collaborative International Dictionary of English (GCIDE), licensed under the GPL, version 2 or
later. The model is licensed under Apache 2.0. Prints the held-out loss and an answer, before and after.
"""

import argparse
import json
import pathlib
import random
import re
import sys
from collections.abc import Sequence

import jax
import ml_collections
import numpy as np

from crossover_jax.finetuning import generate
from crossover_jax.trainer import data, tasks
from crossover_jax.trainer.configs import finetune
from crossover_jax.trainer.configs.config import freeze
from crossover_jax.trainer.data.corpora import prepare_text
from crossover_jax.trainer.export import export
from crossover_jax.trainer.task import Loss, Variables
from crossover_jax.trainer.train import train

WORD = "gossip"  # in no row
TRAINING_ROWS = 2000
HELD_OUT_ROWS = 40
BRACKETS = re.compile(r"\[[^\[\]]*\]")  # etymologies and sources
# A word, its pronunciation, its part of speech, and the first sentence of its first meaning.
ENTRY = re.compile(
    r"^([A-Z][a-z]{3,}) \\[^\\\n]+\\(?: \([^()]*\))?, "
    r"(n\.|a\.|adv\.|v\. [ti]\.)\s+(?:1\. )?([A-Z][a-z,;\s-]{60,200}\.)\s",
    re.MULTILINE,
)


def question(word: str) -> str:
    return f'Define "{word}".'


def chats(dictionary: str) -> list[dict]:
    r"""One chat for each word that has a plain definition.

    >>> entry = 'Abash \\A*bash"\\, v. t. [OF.]\n   To destroy the self-possession of;\n'
    >>> chats(entry + "   to confuse or confound, as by guilt.\n")[0]["messages"][1]["content"]
    'Abash, v. t. To destroy the self-possession of; to confuse or confound, as by guilt.'
    """
    answers = {}
    for word, part, meaning in ENTRY.findall(BRACKETS.sub("", BRACKETS.sub("", dictionary))):
        answers.setdefault(word.lower(), f"{word}, {part} {' '.join(meaning.split())}")
    return [
        {"messages": [{"role": "user", "content": question(word)}, {"role": "assistant", "content": answer}]}
        for word, answer in answers.items()
        if WORD not in word
    ]


def write_chats(data_dir: str, folder: pathlib.Path) -> None:
    rows = chats(prepare_text("gcide", data_dir=data_dir).read_bytes().decode(errors="replace"))
    random.Random(0).shuffle(rows)
    folder.mkdir(parents=True, exist_ok=True)
    for name, part in {"validation": rows[:HELD_OUT_ROWS], "train": rows[HELD_OUT_ROWS:][:TRAINING_ROWS]}.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in part))


def config_for(folder: pathlib.Path, steps: int) -> ml_collections.ConfigDict:
    config = finetune.get_config("lora")
    config.lora.rank = 16
    config.dataset.data_dir = str(folder / "train.jsonl")
    config.dataset.eval_data = str(folder / "validation.jsonl")
    config.dataset.sequence = 256
    config.update({"num_workers": 2, "batch_size": 4, "micro_batches": 1, "eval_batch_size": 4})
    config.update({"steps": steps, "eval_every": 1000.0})  # evaluates at the end alone
    config.schedule.learning_rate = 5e-4  # for so few steps
    config.schedule.warmup = 0.1
    return config.lock()


def first_loss(config: ml_collections.ConfigDict) -> float:
    """The held-out loss of the base model: new adapters change nothing."""
    task = tasks.make_task(freeze(config))
    key = jax.random.key(0)
    variables = Variables(jax.jit(task.init)(key).params, frozen=jax.device_put(jax.tree.map(np.asarray, task.frozen)))

    @jax.jit
    def sums(variables: Variables, batch: dict) -> tuple[jax.Array, jax.Array]:
        loss = task.loss(variables, batch, key=key, train=False)
        assert isinstance(loss, Loss)
        assert loss.weight is not None
        return (loss.value * loss.weight).sum(), loss.weight.sum()

    rows = (task.eval_data.read(np.array([row]), None) for row in range(len(task.eval_data)))
    total, tokens = np.sum([jax.device_get(sums(variables, row)) for row in rows], axis=0)
    return total / tokens


def show(when: str, loss: float, model: str) -> None:
    print(f"\n{when}: held-out loss {loss:.4f}\n> {question(WORD)}", flush=True)
    greedy = ["--temperature=0", "--repetition_penalty=1.2"]  # without a penalty, so small a model repeats itself
    generate.main([model, f"--prompt={question(WORD)}", "--max_new_tokens=48", *greedy])


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workdir", type=pathlib.Path, default=pathlib.Path("runs/finetune"))
    parser.add_argument("--data_dir", default="data", help="where the dictionary is kept")
    parser.add_argument("--steps", type=int, default=100)
    args = parser.parse_args(argv)
    print(__doc__)
    config = config_for(args.workdir / "chats", args.steps)
    try:
        write_chats(args.data_dir, args.workdir / "chats")
        before = first_loss(config)
        show("before", before, config.model.name)
        train(config, args.workdir / "run")
        after = export(args.workdir / "run", args.workdir / "adapter").loss
    except (ValueError, OSError, data.DataMissing) as error:
        sys.exit(f"error: {error}")
    show("after", after, str(args.workdir / "adapter"))
    print(f"\nThe held-out loss went from {before:.4f} to {after:.4f}. The adapter is in {args.workdir / 'adapter'}.")


if __name__ == "__main__":
    main()
