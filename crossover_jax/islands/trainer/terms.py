"""The settings that two islands must share to connect ("terms"), such as classes, tokenizer and frozen weights."""

import json
from typing import Any

from crossover_jax.trainer import tasks
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.task import Task, get_language_model


def connection_terms(config: Plan, task: Task) -> dict[str, str]:
    """Collect the settings and hashes that must be equal for two islands to connect.

    Their names appear in the error, so they are flags where possible.
    """
    terms = {"--config.weighting": config["weighting"]}
    terms |= {f"--config.{key}": str(value) for key, value in data_settings(config, task).items()}
    terms["--config.fitted"] = config["fitted"]
    if (rank := config.get("lora.rank")) is not None:
        terms["--config.lora.alpha"] = f"{config['lora.alpha'] or 2 * rank:g}"
    if tasks.get_task_kind(config).has_named_data:  # MNIST and Fashion-MNIST have the same shapes
        terms["--config.dataset.name"] = config.dataset.name
    if task.classes and "--config.dataset.classes" not in terms:
        terms["the classes"] = json.dumps(list(task.classes), ensure_ascii=False)
    if task.frozen is not None:
        terms["the frozen weights"] = str(task.frozen_digest)
    if model := get_language_model(task):
        meaning = model.source.tokenizer.meaning
        terms |= {f"the tokenizer's {part}": str(digest) for part, digest in meaning.items()}
    return terms


def data_settings(config: Plan, task: Task) -> dict[str, Any]:
    """Return the config values inferred from this island's data, which joining islands must use too."""
    return tasks.get_task_kind(config).data_settings(task)
