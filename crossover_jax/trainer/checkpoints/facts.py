"""Describes the model in a checkpoint's metadata, so that a reader needs neither the run's data nor a user's code."""

from typing import Any

import crossover_jax as cj
from crossover_jax.algorithms.algorithm import identity_model
from crossover_jax.trainer.task import Task, get_language_model


def model_facts(task: Task, algorithm: cj.Algorithm, *, is_shared_weights: bool = False) -> dict[str, Any]:
    """Return the description of the model that a checkpoint's record stores as "model".

    `is_shared_weights` says that evaluations at this step use DiLoCo's slow weights instead of the workers' mean.
    """
    facts: dict[str, Any] = {
        "is_params": algorithm.model is identity_model,
        "has_own_export": task.export is not None,
        "roles": dict(task.roles or {}),
    }
    if is_shared_weights:
        facts["is_shared_weights"] = True
    if (model := get_language_model(task)) is not None:
        facts["language"] = {"has_chats": getattr(task, "has_chats", True), "tokenizer": model.source.tokenizer.meaning}
        facts["language"]["end_of_turn"] = model.source.tokenizer.end_of_turn_id
        facts["starts_from_files"] = starts_from_files(task)
    return facts


def starts_from_files(task: Task) -> bool:
    """Whether all initial weights come from a pretrained language model, and so have the same bits on every machine."""
    model = get_language_model(task)
    return model is not None and task.pretrained is not None and model.source.adapter is None
