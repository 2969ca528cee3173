"""Implements --link: chooses the algorithm and optimizer that suit the network bandwidth between workers.

`advise` times a training step without communication, measures the link for --link=auto, asks `plan` for advice, and
translates that into candidates for the search. Keys that the user has set ("given" keys) are never changed.
"""

import contextlib
import dataclasses
import math
import statistics
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh
from tqdm import tqdm

from crossover_jax._base.units import parse_bandwidth
from crossover_jax.commands.plain_flags import format_flag
from crossover_jax.costs import plan
from crossover_jax.costs.advice_keys import name_algorithm, translate_exchange
from crossover_jax.costs.exact_means import Shape
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import basis, derive, get_request, given_values, is_given, setting
from crossover_jax.trainer.configs.keys import ADAMS, DEFAULTS, KEYS, Plan, keys_with
from crossover_jax.trainer.core import probe
from crossover_jax.trainer.core.optimizers import optimizer_definition
from crossover_jax.trainer.core.program import build_program, count_steps, first_state, train_batches
from crossover_jax.trainer.core.slow_steps import SlowStepWatch
from crossover_jax.trainer.settings.checks import drop_unread
from crossover_jax.trainer.settings.diloco import can_stream
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import list_parameter_shapes
from crossover_jax.workers.mesh import Workers

Workload = tuple[int, int, float, plan.Link]  # parameters, workers, seconds of compute per step, and the link
TIMED_STEPS = 5
MIN_EXCHANGES = 20  # outer steps in a run: the outer momentum and the gossip both need several to take effect
# The algorithms whose keys --link can choose, and the kind of exchange of each.
KINDS = {"crossover_overlap": "gossip", "crossover": "gossip", "outer": "outer", "diloco": "diloco"}
DILOCO_FLAGS = "--algorithm=diloco --optimizer=muon"


class LinkAdvice(NamedTuple):
    """The exchanges that suit a measured run, in order of preference."""

    timed: Plan  # the trial whose step was timed
    workload: Workload
    platform: str
    has_link: bool  # simulated workers have none
    candidates: list[tuple[dict[str, Any], plan.Advice]]  # the keys of each exchange, and the planner's advice for it
    counts_on_overlap: bool


def parse_link(text: str) -> plan.Link | None:
    """Parse a bandwidth such as "100mbit"; return None for "auto", which is measured. Raises `ValueError`."""
    if text == "auto":
        return None
    return plan.Link(parse_bandwidth(text, "--link=100mbit, or --link=auto to measure it"), plan.LATENCY)


def advise(config: Plan, task: Task, workers: Workers) -> LinkAdvice | None:
    """Time a step of the trial `config`, and list the exchanges for its --link. None if there is nothing to choose.

    All processes must call this, and all get the same result.
    """
    assert config.link is not None
    link = parse_link(config.link)
    if is_given(config, "algorithm") and config.algorithm not in KINDS:
        processes.say(f"WARNING: --link={config.link} has no effect: it chooses nothing for {config.algorithm}.")
        return None
    if config.num_workers == 1:
        processes.say(f"--link={config.link}: one worker sends nothing, so there is nothing to choose")
        return None
    if link is None and not isinstance(workers, Mesh):
        raise ValueError(
            "`--link` must be a rate where workers share devices, got auto: there is no link to measure. "
            "Write --link=100mbit, or leave it out."
        )
    num_params, seconds = measure(config, task, workers)
    if link is None:
        assert isinstance(workers, Mesh)
        link = probe.measure_link(workers, num_params)
        processes.say(f"--link=auto: {8e-6 * link.rate:,.1f} Mbit/s, and a latency of {1e3 * link.latency:,.1f} ms")
    platform, workload = _find_platform(workers), (num_params, config.num_workers, seconds, link)
    shapes, from_scratch = list_parameter_shapes(task), task.pretrained is None and task.frozen is None
    # CPU hosts code and move a message on the cores that compute, so the choice counts on no overlap there.
    overlap = platform != "cpu" and _allows_overlap(config)
    advice = [_get_advice(config, workload, shapes, workers, overlap=overlap, from_scratch=from_scratch)]
    if platform == "cpu" and jax.process_count() > 1 and _allows_overlap(config):
        advice = [_add_overlap(advice[0])]
    is_forced = given_values(config).keys() & {"overlap", "crossover.during"}
    if advice[0].exchange.kind == "gossip" and advice[0].exchange.overlap and not is_forced:
        advice.append(_get_advice(config, workload, shapes, workers, overlap=False, from_scratch=from_scratch))
    candidates = [_make_candidate(each, config, task, workload, platform) for each in advice]
    return LinkAdvice(config, workload, platform, isinstance(workers, Mesh), candidates, overlap)


def _add_overlap(advice: plan.Advice) -> plan.Advice:
    """Let the advised gossip overlap, which between CPU hosts hides a part of its time."""
    if advice.exchange.kind != "gossip" or not plan.can_hide_gossip(advice.exchange.num_workers):
        return advice
    exchange = dataclasses.replace(advice.exchange, overlap=True)
    return advice._replace(exchange=exchange, reason=f"{advice.reason} Overlap hides a part of that.")


def conclude(found: LinkAdvice, place: int, obstacle: str | None, config: Plan, task: Task) -> SlowStepWatch | None:
    """Say what --link has chosen, which is the candidate at `place`, and return a check of its step time."""
    (_, advice), (num_params, _, seconds, link) = found.candidates[place], found.workload
    overlap = found.counts_on_overlap and obstacle is None
    if obstacle is not None:
        processes.say(f"note: gossip does not overlap, since {obstacle}; --config.overlap=True tries it")
    processes.say(
        f"--link={config.link}: a step computes for {seconds:.3g} s on {num_params:,} trained parameters. "
        f"{advice.reason} Taking {_format_choice(config, found.timed)}"
    )
    processes.say(format_candidates(advice.candidates, count_steps(config, task.train_data)))
    if config.algorithm in ("outer", "diloco"):
        gossip = plan.recommend(*found.workload, overlap=overlap, kinds=["gossip"])
        processes.say(_describe_cost_of_outer_steps(config, gossip))
    if (
        may_have_random_weights(config, task)
        and _allows_diloco(found.timed)
        and plan.recommend(*found.workload, overlap=overlap, from_scratch=True).exchange.kind == "diloco"
    ):
        processes.say(f"note: this is for fine-tuning. If the task's given weights are random, take {DILOCO_FLAGS}")
    overlaps = advice.exchange.overlap and config.algorithm != "outer" and found.platform != "cpu"
    return SlowStepWatch(config, seconds, link, overlaps=overlaps) if found.has_link else None


def format_candidates(candidates: Sequence[plan.Advice], num_steps: int) -> str:
    """Format each candidate's time to the loss that AllReduce has after `num_steps`, the soonest first."""
    lines = [f"predicted time to the loss of {num_steps:,} steps of AllReduce:"]
    for each in sorted(candidates, key=lambda each: each.step * each.steps):
        steps, name = round(each.steps * num_steps), plan.describe_exchange(each.exchange).rstrip(",")
        rank = f" of rank {each.exchange.rank}" if each.exchange.kind == "gossip" and each.exchange.rank else ""
        lines.append(
            f"{tqdm.format_interval(steps * each.step):>10} = {steps:,} steps of {each.step:.3g} s: {name}{rank}"
        )
    return "\n".join(lines)


def _make_candidate(
    advice: plan.Advice, config: Plan, task: Task, workload: Workload, platform: str
) -> tuple[dict[str, Any], plan.Advice]:
    """Return the keys that follow the planner's advice in a run of this length, and the advice for them."""
    keys, shortened = exchange_to_keys(advice.exchange, config), ""
    every_key = f"{keys.get('algorithm', config.algorithm)}.every"
    # In a short run, shorten the interval between outer steps so that `MIN_EXCHANGES` of them take place.
    if every_key in keys:
        num_steps = count_steps(config, task.train_data)
        must_stream = is_given(config, "diloco.stream") and config.diloco.stream
        if keys[every_key] > (longest := max(1 + must_stream * config.diloco.delay, num_steps // MIN_EXCHANGES)):
            keys[every_key] = longest
            shortened = f" A run of {num_steps} steps needs an exchange every {longest}, and may wait for the link."
    if advice.exchange.kind == "diloco":
        planned = _plan_diloco(config, workload, platform, keys.get(every_key, config.diloco.every))
        advice = planned._replace(candidates=advice.candidates)
        keys = exchange_to_keys(advice.exchange, config)
        if _prefers_muon(config, task):
            keys["optimizer"] = "muon"
    return keys, advice._replace(reason=advice.reason + shortened)


def suggest_link_flag(config: Plan, task: Task, num_hosts: int) -> None:
    """Tell a run on several hosts that has no `--link` what that flag would do."""
    is_announced = setting(config, "algorithm").origin == "chosen"  # its line names the flag
    if num_hosts == 1 or config.num_workers == 1 or config.link is not None or is_announced:
        return
    note = "note: if the network between the hosts is slow, --link=auto measures it and chooses what to send"
    if is_pretraining(config, task) and _allows_diloco(config) and config.algorithm != "diloco":
        note += f"; on the slowest, that is {DILOCO_FLAGS}"
    processes.say(note)


def is_pretraining(config: Plan, task: Task) -> bool:
    """Return whether the run trains from scratch with AdamW or Muon, for which `diloco` was studied."""
    return config.optimizer in (*ADAMS, "muon") and task.pretrained is None and task.frozen is None


def exchange_to_keys(exchange: plan.Exchange, config: Plan) -> dict[str, Any]:
    """Translate an exchange into config values, leaving out the keys that the user has set."""
    algorithm = _choose_algorithm(exchange, config)
    keys = {key: DEFAULTS[key] for key in keys_with(is_exchange=True)}
    keys |= {"algorithm": algorithm} | translate_exchange(exchange, algorithm)
    if algorithm == "outer" and config.outer.mix != "crossover":
        keys["outer.wire"] = None
    if algorithm == "crossover_overlap":
        keys["crossover_overlap.peers"] = exchange.peers
    if algorithm == "crossover":
        peers = keys.get("crossover.peers", 1)
        keys["crossover.peers"] = min(peers, config.crossover.pool_size or config.crossover.segments or peers)
        keys["crossover.stream"] = math.gcd(exchange.stream, config.crossover.segments or exchange.stream)
        if config.crossover.momentum_rounds is not None:
            keys["relative"] = None
    return {key: value for key, value in keys.items() if not is_given(config, key)}


def allowed_rank(config: Plan) -> int | None:
    """Return the `rank` for which to ask `plan`: the user's, or 0 if the config calls for pure gossip."""
    if is_given(config, "mean_rank") and config.mean_rank is not None:
        return config.mean_rank
    is_pure = given_values(config).get("algorithm") == "crossover" or _has_crossover_keys(config)
    return 0 if is_pure or config.mean_rank == 0 else None


def _choose_algorithm(exchange: plan.Exchange, config: Plan) -> str:
    """Return the algorithm that the user has named, or has given keys of, and otherwise the advised one."""
    if is_given(config, "algorithm"):
        return config["algorithm"]
    return "crossover" if _has_crossover_keys(config) else name_algorithm(exchange)


def _has_crossover_keys(config: Plan) -> bool:
    return any(key.startswith("crossover.") for key in given_values(config))


def _has_fixed_gossip_optimizer(config: Plan) -> bool:
    """Return whether the optimizer needs each worker's own gradient, and no rule may replace it."""
    return bool(optimizer_definition(config).with_allreduce) and setting(config, "optimizer").origin != "chosen"


def measure(config: Plan, task: Task, workers: Workers) -> tuple[int, float]:
    """Return the number of trained parameters, and the measured seconds of a step without communication."""
    silent = {"algorithm": "alone", "relative": None, "period": 1, "mean_rank": None}
    alone = drop_unread(derive(config, silent))
    with processes.agreement():
        program = build_program(alone, task, workers, 1 + TIMED_STEPS)
        with contextlib.closing(train_batches(alone, task.train_data, program.batch_part)) as batches:
            batch = program.place_batch([next(batches)])
    state = first_state(program, workers)
    frozen = program.place_frozen()
    seconds = []
    for step in range(1 + TIMED_STEPS):
        processes.barrier()  # as in training, all compute at once, and none still compiles on cores that they share
        began = time.perf_counter()
        state, _ = jax.block_until_ready(program.step(state, batch, program.place_step(step), frozen))
        seconds.append(time.perf_counter() - began)
    slowest = probe.slowest(statistics.median(seconds[1:]))  # the first step compiles
    return sum(leaf.size for leaf in jax.tree.leaves(program.shapes.params)), slowest


def _get_advice(
    config: Plan, workload: Workload, shapes: list[Shape], workers: Workers, *, overlap: bool, from_scratch: bool
) -> plan.Advice:
    """Return the planner's advice, among the algorithms that the user's keys allow."""
    if is_given(config, "algorithm"):
        kinds = [KINDS[config.algorithm]]
    elif _has_crossover_keys(config):
        kinds = ["gossip"]
    else:
        kinds = ["gossip", "outer", *["diloco"] * _allows_diloco(config)]
        kinds += ["allreduce"] * (not _has_fixed_gossip_optimizer(config))
    given = given_values(config)
    unstreamed = 1 if given.get("crossover.local_steps", 1) > 1 else None  # those are the user's way to send less
    has_accelerators = isinstance(workers, Mesh) and _find_platform(workers) != "cpu"
    return plan.recommend(
        *workload,
        overlap=overlap,
        from_scratch=from_scratch,
        optimizer=_classify_optimizer(config),
        micro_batches=config.micro_batches if has_accelerators and given.get("allreduce.overlap", True) else None,
        shapes=shapes,
        rank=allowed_rank(config),
        stream=given.get("crossover.stream", given.get("crossover_overlap.stream", unstreamed)),
        kinds=kinds,
        int8_allreduce=not given.get("allreduce.overlap"),  # it always blocks
    )


def _classify_optimizer(config: Plan) -> str:
    """Return the optimizer among `plan.OPTIMIZERS` that sends what the config's does."""
    return "adamw" if config.optimizer in ADAMS else "muon" if config.optimizer == "muon" else "sgd"


def _find_platform(workers: Workers) -> str:
    return workers.devices.flat[0].platform if isinstance(workers, Mesh) else jax.default_backend()


def _allows_overlap(config: Plan) -> bool:
    """Return whether the user's keys let communication overlap with computing the gradient."""
    if not all(given_values(config).get(key, True) for key in ("overlap", "crossover.during")):
        return False
    keys = [f"crossover.{key}" for key in ("rounds", "local_steps", "momentum_rounds", "in_flight")]
    return not any(is_given(config, key) and config[key] != DEFAULTS[key] for key in keys)


def _allows_diloco(config: Plan) -> bool:
    """Return whether the user's choice of algorithm and optimizer leaves `diloco` possible."""
    has_gossip_optimizer = is_given(config, "optimizer") and config.optimizer not in ("adamw", "muon")
    return not is_given(config, "algorithm") and not has_gossip_optimizer


def _plan_diloco(config: Plan, workload: Workload, platform: str, every: int) -> plan.Advice:
    """Return the faster of blocking and streaming DiLoCo, as far as the user's keys allow both."""
    stream = None if can_stream(config, every) else False
    if is_given(config, "diloco.stream"):
        stream = config.diloco.stream
    return plan.for_diloco(*workload, overlap=_can_overlap_diloco(config, platform), every=every, stream=stream)


def _can_overlap_diloco(config: Plan, platform: str) -> bool:
    """Return whether DiLoCo's messages can overlap with compute on this platform."""
    return platform != "cpu" and config.diloco.delay >= plan.DILOCO_DELAY and given_values(config).get("overlap", True)


def may_have_random_weights(config: Plan, task: Task) -> bool:
    """Return whether a user's task supplies initial weights that may be untrained, as an NNX module does."""
    is_users_model = config.task is not None and task.language_model is None
    return is_users_model and task.pretrained is not None and task.frozen is None


def _describe_cost_of_outer_steps(config: Plan, gossip: plan.Advice) -> str:
    """Return a message that outer steps cost accuracy, with the step time of gossip instead."""
    alternative = f"--algorithm=crossover_overlap gossips at every step instead, at {gossip.step:.3g} s a step"
    if config.dataset.partition == "iid":
        return f"note: outer steps cost some accuracy; {alternative}"
    return (
        f"WARNING: outer steps cost much accuracy on non-IID data (dataset.partition={config.dataset.partition}): "
        f"workers drift apart between them. {alternative}."
    )


def _prefers_muon(config: Plan, task: Task) -> bool:
    """Return whether DiLoCo takes Muon for AdamW: in a new run from scratch, unless the user has chosen or tuned it."""
    is_users = any(key == "optimizer" or key.startswith(ADAMS) for key in given_values(config))
    is_free = get_request(config).optimizer == "adamw" and not is_users and not basis(config).stored
    return is_free and is_pretraining(config, task)


def _format_choice(chosen: Plan, given: Plan) -> str:
    """Format the chosen exchange, optimizer and learning rate as command-line flags."""
    keys = [key for key in keys_with(is_exchange=True) if not chosen[key] == given[key] == DEFAULTS[key]]
    keys += ["diloco.stream", "crossover_overlap.peers"]  # without these, a new run chooses for itself
    keys = [key for key in keys if not KEYS[key].unmet_readers({"algorithm": chosen.algorithm})]
    shown = dict.fromkeys(["algorithm", *keys, "optimizer", "schedule.learning_rate"])
    return " ".join(f"{format_flag(key)}={chosen[key]}" for key in shown)
