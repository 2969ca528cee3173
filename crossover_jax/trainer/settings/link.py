"""Implements --link: chooses the algorithm and optimizer that suit the network bandwidth between workers.

`choose_exchange` times a training step without communication, measures the link for --link=auto, asks `plan` for
advice, and translates that advice into config keys. Keys that the user has set ("given" keys) are never changed.
"""

import contextlib
import math
import statistics
import time
from collections.abc import Callable, Mapping
from typing import Any

import jax
from jax.sharding import Mesh
from ml_collections import ConfigDict

from crossover_jax._base.units import parse_bandwidth
from crossover_jax.commands.plain_flags import format_flag
from crossover_jax.costs import plan
from crossover_jax.costs.advice_keys import name_algorithm, translate_exchange
from crossover_jax.costs.exact_means import Shape
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import choose, given_values, is_given, setting, with_values
from crossover_jax.trainer.configs.keys import ADAMS, DEFAULTS, KEYS, keys_with
from crossover_jax.trainer.core import probe
from crossover_jax.trainer.core.optimizers import optimizer_definition
from crossover_jax.trainer.core.program import build_program, count_steps, first_state, train_batches
from crossover_jax.trainer.core.slow_steps import SlowStepWatch
from crossover_jax.trainer.models.language import target
from crossover_jax.trainer.settings.checks import check_settings, drop_unread
from crossover_jax.trainer.settings.diloco import can_stream
from crossover_jax.trainer.settings.muon import with_muon_defaults
from crossover_jax.trainer.settings.optimizer import gossips_at_every_step, with_optimizer
from crossover_jax.trainer.settings.stored import StoredSettings, has_same_link
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import list_parameter_shapes
from crossover_jax.workers.mesh import Workers

Workload = tuple[int, int, float, plan.Link]  # parameters, workers, seconds of compute per step, and the link
TIMED_STEPS = 5
MIN_EXCHANGES = 20  # outer steps in a run: the outer momentum and the gossip both need several to take effect
DILOCO_FLAGS = "--algorithm=diloco --optimizer=muon"
RATE_FACTOR = 2.0  # plain AdamW did best at this multiple of AllReduce's rate, with four and with eight workers


def parse_link(text: str) -> plan.Link | None:
    """Parse a bandwidth such as "100mbit"; return None for "auto", which is measured. Raises `ValueError`."""
    if text == "auto":
        return None
    return plan.Link(parse_bandwidth(text, "--link=100mbit, or --link=auto to measure it"), plan.LATENCY)


def choose_exchange(
    config: ConfigDict,
    task: Task,
    workers: Workers,
    recorded: StoredSettings,
    find_obstacle: Callable[[ConfigDict], str | None] = lambda config: None,
) -> tuple[ConfigDict, SlowStepWatch | None]:
    """Choose the algorithm for the bandwidth in --link; return the config, and a check of its step time.

    All processes must call this, and all get the same result. A resumed run (`recorded`) with the same --link keeps its
    earlier choice. `find_obstacle` says why the gossip of a config should not overlap, such as a lack of memory.
    """
    link = parse_link(config.link)
    if has_same_link(config, recorded):
        processes.say(f"--link={config.link}: keeping the exchange that this run began with")
        return config, None
    if is_given(config, "algorithm") and config.algorithm not in ("crossover", "outer", "diloco"):
        processes.say(f"WARNING: --link={config.link} has no effect: it chooses nothing for {config.algorithm}.")
        return config, None
    if config.num_workers == 1:
        processes.say(f"--link={config.link}: one worker sends nothing, so there is nothing to choose")
        return config, None
    if link is None and not isinstance(workers, Mesh):
        raise ValueError(
            "`--link` must be a rate where workers share devices, got auto: there is no link to measure. "
            "Write --link=100mbit, or leave it out."
        )
    num_params, seconds = measure(config, task, workers)
    shapes = list_parameter_shapes(task)
    if link is None:
        assert isinstance(workers, Mesh)
        link = probe.measure_link(workers, num_params)
        processes.say(f"--link=auto: {8e-6 * link.rate:,.1f} Mbit/s, and a latency of {1e3 * link.latency:,.1f} ms")
    platform = _find_platform(workers)
    workload = num_params, config.num_workers, seconds, link
    from_scratch = is_pretraining(config, task)
    # Between CPU hosts, overlap hides a part of gossip's time. In one CPU process there is nothing to wait for.
    overlap = (platform != "cpu" or jax.process_count() > 1) and _allows_overlap(config)
    advice = _get_advice(config, workload, shapes, workers, overlap=overlap, from_scratch=from_scratch)
    is_forced = given_values(config).keys() & {"overlap", "crossover.during"}
    if advice.exchange.kind == "gossip" and advice.exchange.overlap and not is_forced:
        overlapped = _with_exchange(config, exchange_to_keys(advice.exchange, config) | {"link": None}, recorded)
        if obstacle := find_obstacle(overlapped):
            processes.say(f"note: gossip does not overlap, since {obstacle}; --config.overlap=True tries it")
            overlap = False
            advice = _get_advice(config, workload, shapes, workers, overlap=False, from_scratch=from_scratch)
    keys = exchange_to_keys(advice.exchange, config)
    reason, shortened = advice.reason, ""
    every_key = f"{keys.get('algorithm', config.algorithm)}.every"
    # In a short run, shorten the interval between outer steps so that `MIN_EXCHANGES` of them take place.
    if every_key in keys:
        num_steps = count_steps(config, task.train_data)
        must_stream = is_given(config, "diloco.stream") and config.diloco.stream
        if keys[every_key] > (longest := max(1 + must_stream * config.diloco.delay, num_steps // MIN_EXCHANGES)):
            keys[every_key] = longest
            shortened = f" A run of {num_steps} steps needs an exchange every {longest}, and may wait for the link."
    is_diloco = advice.exchange.kind == "diloco"
    if is_diloco:
        advice = _plan_diloco(config, workload, platform, keys.get(every_key, config.diloco.every))
        keys, reason = exchange_to_keys(advice.exchange, config), advice.reason
    chosen = _with_exchange(config, keys, recorded)
    _require_flags_kept(chosen, config)
    if is_diloco and from_scratch and not recorded.values:
        _prefer_muon(chosen)
    if from_scratch and not recorded.values:  # Muon's rate follows the algorithm
        chosen = with_muon_defaults(chosen, task, target=target.current())
    check_settings(chosen)
    processes.say(
        f"--link={config.link}: a step computes for {seconds:.3g} s on {num_params:,} trained parameters. "
        f"{reason}{shortened} Taking {_format_choice(chosen, config)}"
    )
    if chosen.algorithm in ("outer", "diloco"):
        processes.say(_describe_cost_of_outer_steps(config, plan.for_least_gossip(*workload, overlap=overlap)))
    if (
        may_have_random_weights(config, task)
        and _allows_diloco(config)
        and plan.recommend(*workload, overlap=overlap, from_scratch=True).exchange.kind == "diloco"
    ):
        processes.say(f"note: this is for fine-tuning. If the task's given weights are random, take {DILOCO_FLAGS}")
    if not isinstance(workers, Mesh):  # simulated workers have no link
        return chosen, None
    overlaps = advice.exchange.overlap and chosen.algorithm != "outer" and platform != "cpu"
    return chosen, SlowStepWatch(chosen, seconds, link, overlaps=overlaps)


def _require_flags_kept(chosen: ConfigDict, given: ConfigDict) -> None:
    """Raise `ValueError` if the chosen algorithm would ignore the segments, peers or local steps of the user."""
    for name in ("segments", "peers", "local_steps"):
        key = f"crossover.{name}"
        if is_given(given, key) and given[key] != DEFAULTS[key] and chosen.algorithm != "crossover":
            raise ValueError(
                f"--{name} must be left out, got {given[key]}, since --link={given.link} chooses {chosen.algorithm}: "
                "to keep it, add --algorithm=crossover, or name another algorithm that has it."
            )


def suggest_link_flag(config: ConfigDict, task: Task, num_hosts: int) -> None:
    """Tell a run on several hosts that has no `--link` what that flag would do."""
    is_announced = setting(config, "algorithm").origin == "chosen"  # its line names the flag
    if num_hosts == 1 or config.num_workers == 1 or config.link is not None or is_announced:
        return
    note = "note: if the network between the hosts is slow, --link=auto measures it and chooses what to send"
    if is_pretraining(config, task) and _allows_diloco(config) and config.algorithm != "diloco":
        note += f"; on the slowest, that is {DILOCO_FLAGS}"
    processes.say(note)


def is_pretraining(config: ConfigDict, task: Task) -> bool:
    """Return whether the run trains from scratch with AdamW or Muon, for which `diloco` was studied."""
    return config.optimizer in (*ADAMS, "muon") and task.pretrained is None and task.frozen is None


def exchange_to_keys(exchange: plan.Exchange, config: ConfigDict) -> dict[str, Any]:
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


def allowed_rank(config: ConfigDict) -> int | None:
    """Return the `rank` for which to ask `plan`: the user's, or 0 if the config calls for pure gossip."""
    if is_given(config, "mean_rank") and config.mean_rank is not None:
        return config.mean_rank
    is_pure = is_given(config, "algorithm") or any(key.startswith("crossover.") for key in given_values(config))
    return 0 if is_pure or config.mean_rank == 0 else None


def _choose_algorithm(exchange: plan.Exchange, config: ConfigDict) -> str:
    """Return the user's algorithm, else the advised one, or `crossover` if only that suits the other keys."""
    if is_given(config, "algorithm"):
        return config["algorithm"]
    algorithm = name_algorithm(exchange)
    has_crossover_keys = any(key.startswith("crossover.") for key in given_values(config))
    needs_crossover = {"allreduce": _has_fixed_gossip_optimizer(config), "crossover_overlap": has_crossover_keys}
    return "crossover" if needs_crossover.get(algorithm) else algorithm


def _has_fixed_gossip_optimizer(config: ConfigDict) -> bool:
    """Return whether the optimizer needs each worker's own gradient, and no rule may replace it."""
    return bool(optimizer_definition(config).with_allreduce) and setting(config, "optimizer").origin != "chosen"


def measure(config: ConfigDict, task: Task, workers: Workers) -> tuple[int, float]:
    """Return the number of trained parameters, and the measured seconds of a step without communication."""
    silent = {"algorithm": "alone", "relative": None, "period": 1, "mean_rank": None}
    alone = with_keys(config, silent)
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
    config: ConfigDict, workload: Workload, shapes: list[Shape], workers: Workers, *, overlap: bool, from_scratch: bool
) -> plan.Advice:
    """Return the planner's advice, among the algorithms that the user's keys allow."""
    if is_given(config, "algorithm") and config.algorithm == "diloco":
        return plan.for_diloco(*workload)
    allows_allreduce = not is_given(config, "algorithm") and not _has_fixed_gossip_optimizer(config)
    given_overlap = config.allreduce.overlap if is_given(config, "allreduce.overlap") else None
    has_accelerators = isinstance(workers, Mesh) and _find_platform(workers) != "cpu"
    may_overlap_allreduce = allows_allreduce and has_accelerators and given_overlap is not False
    micro_batches = config.micro_batches if may_overlap_allreduce else None
    options: dict[str, Any] = {"overlap": overlap, "micro_batches": micro_batches}
    options |= {"shapes": shapes, "rank": allowed_rank(config), "optimizer": _classify_optimizer(config)}
    options["int8_allreduce"] = allows_allreduce and not given_overlap  # it always blocks
    advice = plan.recommend(*workload, from_scratch=from_scratch, **options)
    if advice.exchange.kind == "diloco" and not _allows_diloco(config):
        advice = plan.recommend(*workload, **options)
    if is_given(config, "algorithm") and config.algorithm == "crossover" and advice.exchange.kind == "outer":
        return plan.for_least_gossip(*workload, overlap=overlap)
    return advice


def _classify_optimizer(config: ConfigDict) -> str:
    """Return the optimizer among `plan.OPTIMIZERS` that sends what the config's does."""
    return "adamw" if config.optimizer in ADAMS else "muon" if config.optimizer == "muon" else "sgd"


def _find_platform(workers: Workers) -> str:
    return workers.devices.flat[0].platform if isinstance(workers, Mesh) else jax.default_backend()


def _allows_overlap(config: ConfigDict) -> bool:
    """Return whether the user's keys let communication overlap with computing the gradient."""
    if not all(given_values(config).get(key, True) for key in ("overlap", "crossover.during")):
        return False
    keys = [f"crossover.{key}" for key in ("rounds", "local_steps", "momentum_rounds", "in_flight")]
    return not any(is_given(config, key) and config[key] != DEFAULTS[key] for key in keys)


def _allows_diloco(config: ConfigDict) -> bool:
    """Return whether the user's choice of algorithm and optimizer leaves `diloco` possible."""
    has_gossip_optimizer = is_given(config, "optimizer") and config.optimizer not in ("adamw", "muon")
    return not is_given(config, "algorithm") and not has_gossip_optimizer


def _plan_diloco(config: ConfigDict, workload: Workload, platform: str, every: int) -> plan.Advice:
    """Return the faster of blocking and streaming DiLoCo, as far as the user's keys allow both."""
    stream = None if can_stream(config, every) else False
    if is_given(config, "diloco.stream"):
        stream = config.diloco.stream
    return plan.for_diloco(*workload, overlap=_can_overlap_diloco(config, platform), every=every, stream=stream)


def _can_overlap_diloco(config: ConfigDict, platform: str) -> bool:
    """Return whether DiLoCo's messages can overlap with compute on this platform."""
    return platform != "cpu" and config.diloco.delay >= plan.DILOCO_DELAY and given_values(config).get("overlap", True)


def may_have_random_weights(config: ConfigDict, task: Task) -> bool:
    """Return whether a user's task supplies initial weights that may be untrained, as an NNX module does."""
    is_users_model = config.task is not None and task.language_model is None
    return is_users_model and task.pretrained is not None and task.frozen is None


def _describe_cost_of_outer_steps(config: ConfigDict, least_gossip: plan.Advice) -> str:
    """Return a message that outer steps cost accuracy, with the step time of gossip instead."""
    alternative = f"--algorithm=crossover gossips at every step instead, at {least_gossip.step:.3g} s a step"
    if config.dataset.partition == "iid":
        return f"note: outer steps cost some accuracy; {alternative}"
    return (
        f"WARNING: outer steps cost much accuracy on non-IID data (dataset.partition={config.dataset.partition}): "
        f"workers drift apart between them. {alternative}."
    )


def _with_exchange(config: ConfigDict, keys: Mapping[str, Any], recorded: StoredSettings) -> ConfigDict:
    """Return a copy of `config` with an exchange's keys, and the optimizer that suits it.

    If plain AdamW must stay under gossip, an automatic learning rate is raised instead.
    """
    config = with_optimizer(with_keys(config, keys), config.num_workers, recorded)
    is_too_slow = optimizer_definition(config).with_gossip and gossips_at_every_step(config, config.num_workers)
    rate = setting(config, "schedule.learning_rate")
    if is_too_slow and (rate.is_open or rate.origin == "chosen"):
        choose(config, "schedule.learning_rate", rate.value * min(math.sqrt(config.num_workers), RATE_FACTOR))
    return config


def _prefer_muon(config: ConfigDict) -> None:
    """Switch from AdamW to Muon, unless the user has selected or tuned the optimizer.

    The learning rate carries over, because both optimizers take steps of the same size at the same rate.
    """
    is_users = any(key == "optimizer" or key.startswith(ADAMS) for key in given_values(config))
    if config.optimizer == "adamw" and not is_users:
        choose(config, "optimizer", "muon")
        drop_unread(config)


def _format_choice(chosen: ConfigDict, given: ConfigDict) -> str:
    """Format the chosen exchange, optimizer and learning rate as command-line flags."""
    keys = [key for key in keys_with(is_exchange=True) if not chosen[key] == given[key] == DEFAULTS[key]]
    keys += ["diloco.stream", "crossover_overlap.peers"]  # without these, a new run chooses for itself
    keys = [key for key in keys if not KEYS[key].unmet_readers({"algorithm": chosen.algorithm})]
    shown = dict.fromkeys(["algorithm", *keys, "optimizer", "schedule.learning_rate"])
    return " ".join(f"{format_flag(key)}={chosen[key]}" for key in shown)


def with_keys(config: ConfigDict, keys: Mapping[str, Any]) -> ConfigDict:
    """Return a copy of `config` with the values in `keys` set, and the keys that then have no effect reset."""
    config = with_values(config, keys)
    drop_unread(config)
    return config
