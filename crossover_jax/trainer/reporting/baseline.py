"""Evaluates the model before training, and collects the facts that the end-of-run warnings depend on."""

import math
from typing import Any

import jax

from crossover_jax.trainer import data, processes, tasks
from crossover_jax.trainer.checkpoints.resume import Start
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import algorithm_keys
from crossover_jax.trainer.core.evaluate import Evaluator
from crossover_jax.trainer.core.step import Diverged
from crossover_jax.trainer.processes.log import log_traceback
from crossover_jax.trainer.reporting.verdict import Criteria, History, extract_metrics
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks import batch_norm, builtin
from crossover_jax.trainer.tasks.checks import require_best_among

PyTree = Any


def with_baseline(start: Start, evaluator: Evaluator, task: Task) -> Start:
    """Evaluate a new run's initial model, and add its metrics to `start`. All processes must call this.

    An untrained model may have no finite loss or no score, which is no reason to stop.
    """
    if start.step or start.history is not None:
        return start
    metric = task.best.removeprefix("-")
    try:
        with processes.busy_with("evaluating the starting model"):
            row = evaluator.at_start(start.state)
    except Diverged as error:
        processes.say(f"the starting model has no metrics: {error}", shown=False)
        return start
    metrics = extract_metrics(row, metric)
    if task.scores is not None and metric not in metrics:
        try:
            scores = task.scores(metrics)
        except (ValueError, KeyError) as error:  # such as a precision without any positives
            log_traceback(error)
            processes.say(f"the starting model has no {metric}", shown=False)
        else:
            require_best_among(task, [*(key.removeprefix("eval/mean/") for key in row), *scores])
            metrics = extract_metrics({name: float(score) for name, score in scores.items()} | row, metric)
    processes.say(f"before training, held out: {', '.join(f'{name} {x:.4f}' for name, x in metrics.items())}")
    return start._replace(history=History(before=metrics).as_json())


def make_criteria(config: Plan, task: Task, model_state: PyTree) -> Criteria:
    """Collect the facts about a run on which warnings about its quality depend. `model_state` may be shapes."""
    has_batch_norm = bool(batch_norm.find_layers(model_state))
    return Criteria(
        best=task.best,
        num_held_out=len(task.eval_data),
        exchange_advice=f"Exchange more often ({_exchange_flag(config)})",
        norm_advice=_norm_advice(config, task),
        chance_loss=_chance_loss(task),
        has_state=bool(jax.tree.leaves(model_state)) and tasks.get_task_kind(config).is_user_code,
        averages_gradients=config.algorithm == "allreduce",
        has_batch_norm=has_batch_norm and tasks.get_task_kind(config).is_user_code,
    )


def _norm_advice(config: Plan, task: Task) -> str:
    """Return advice on how to replace or freeze this model's BatchNorm."""
    if tasks.get_task_kind(config).is_user_code:
        return "use GroupNorm or LayerNorm, or freeze pretrained statistics (in flax: use_running_average=True)"
    return f"pass --config.model.options.norm={'group' if task.pretrained is None else 'frozen'}"


def _exchange_flag(config: Plan) -> str:
    """Name the change of a flag that makes this run's workers communicate more."""
    if config.link is not None:
        return "a higher --link"
    group = algorithm_keys(config)
    for key in ("local_steps", "every", "stream"):
        if (group.get(key) or 1) > 1:
            return f"a lower --config.{config.algorithm}.stream" if key == "stream" else "a lower --local_steps"
    return f"a higher --config.{config.algorithm}.rounds" if "rounds" in group else "--algorithm=crossover"


def _chance_loss(task: Task) -> float:
    """Return the cross-entropy of uniform guessing, or infinity for a task that is no built-in classifier."""
    if not isinstance(task.loss, builtin.Classification):
        return math.inf
    num_classes = task.eval_data.num_classes if isinstance(task.eval_data, data.Dataset) else len(task.classes)
    return math.log(num_classes)
