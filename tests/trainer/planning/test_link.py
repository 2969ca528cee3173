"""`--link` and `advised` take the algorithm that `plan` spells out, and a resumed run keeps it."""

import dataclasses
import functools
import json
import re
from functools import partial
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax._base import marks
from crossover_jax._base.axes import set_temporarily
from crossover_jax.algorithms.default import Options, default_algorithm
from crossover_jax.algorithms.outer_optimizers import count_refusals
from crossover_jax.costs import extra_steps, plan
from crossover_jax.costs.advice_keys import format_flags
from crossover_jax.costs.traced import trace_worker
from crossover_jax.trainer import load_config, tasks, train
from crossover_jax.trainer.checkpoints.resume import Resume
from crossover_jax.trainer.configs.keys import keys_with
from crossover_jax.trainer.core import probe
from crossover_jax.trainer.core.algorithms import make_algorithm
from crossover_jax.trainer.settings import effects, gossip, link
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.stored import StoredSettings
from crossover_jax.trainer.task import Variables
from tests.costs.test_plan import ROUND_FIGURES
from tests.trainer import line
from tests.trainer.core.test_differences import SIZE, configured
from tests.trainer.settings.resolving import ONE_DEVICE, parse_command, resolve_for_hosts, resolve_without_task, settle

PARAMS = jnp.zeros(SIZE)


@pytest.fixture(autouse=True)
def without_marks():
    """They serve users' loops, and the trainer's algorithms have none."""
    with set_temporarily(marks.ARE_NEEDED, False):
        yield


@pytest.fixture(autouse=True)
def with_round_figures(monkeypatch):
    """A new run of the study must not move the links at which the choice changes."""
    monkeypatch.setattr(extra_steps, "EXTRA_STEPS", ROUND_FIGURES)


def traced(algorithm, num_workers=4):
    state = algorithm.init(PARAMS)
    return str(trace_worker(algorithm.update, PARAMS, state, PARAMS, np.int32(0), axes={"worker": num_workers}))


OUTER = optax.sgd(0.7, momentum=0.5, nesterov=True)


def blocking(opt, stream):
    return default_algorithm(opt, Options(overlap=False, stream=stream, rank=0))


def overlapped(opt, stream=1):
    return default_algorithm(opt, Options(stream=stream, rank=0))


@pytest.mark.parametrize(
    ("models_per_step", "overlap", "by_hand"),
    [
        (16, True, lambda opt: cj.allreduce_sgd(opt, wire="bfloat16")),
        (9, True, lambda opt: cj.allreduce_sgd(opt, wire="int8")),
        (1.1, True, overlapped),
        (0.15, True, partial(overlapped, stream=2)),
        (0.002, True, lambda opt: cj.outer(opt, OUTER, cj.crossover(4, wire="int8"), 127, relative=True)),
        (31, False, cj.allreduce_sgd),
        (1.3, False, partial(blocking, stream=2)),
    ],
)
def test_the_library_and_the_trainer_build_the_advice(models_per_step, overlap, by_hand):
    advice = plan.recommend(1e6, 4, 1.0, plan.Link(4e6 * models_per_step, 0.0), overlap=overlap)
    opt = optax.sgd(0.1)
    expected = traced(by_hand(opt))
    assert traced(cj.advised(opt, advice)) == expected
    config = load_config(num_workers=4)
    config.update_from_flattened_dict(link.exchange_to_keys(advice.exchange, config))
    assert traced(make_algorithm(config, opt, PARAMS)) == expected
    config = parse_command("--config=lm", "--config.num_workers=4", *format_flags(advice.exchange).split())
    assert traced(make_algorithm(resolve_for_hosts(config), opt, PARAMS)) == expected


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"algorithm": "crossover_overlap", "crossover_overlap.stream": 4}, ["12"]),
        ({"algorithm": "crossover_overlap", "mean_rank": 0}, ["20"]),
        ({"algorithm": "diloco"}, ["90"]),
        ({"algorithm": "allreduce"}, []),
    ],
)
def test_the_first_screen_has_the_extra_steps(keys, said, capsys):
    config = resolve_for_hosts(load_config(num_workers=4, task=configured().task, **keys))
    effects.report_settings(config, tasks.make_task(config), {"w": PARAMS}, num_steps=100)
    assert re.findall(r"Expect about (\d+) % more steps", capsys.readouterr().out) == said


@pytest.mark.parametrize("momentum", [None, 0.9])
def test_the_one_calls_exchange_is_the_trainers(momentum):
    config = resolve_for_hosts(load_config(num_workers=4, algorithm="crossover_overlap"))
    optimizer = optax.sgd(0.1, momentum)
    gradients = jax.tree.map(lambda x: np.random.default_rng(0).normal(size=(4, *x.shape)).astype(x.dtype), PARAMS)

    def train(tx):
        def step(state, grads):
            updates, opt_state = tx.update(grads, state[1], state[0])
            return optax.apply_updates(state[0], updates), opt_state

        state, step_of_all = cj.copies((PARAMS, tx.init(PARAMS)), 4), cj.per_worker(step, 4)
        for scale in (1.0, -2.0, 2.0, -2.0):  # a momentum that turns at every step is damped
            state = step_of_all(state, optax.tree.scale(scale, gradients))
        return state[0]

    trainers = cj.as_optax(make_algorithm(config, optimizer, PARAMS))
    jax.tree.map(np.testing.assert_array_equal, train(trainers), train(cj.with_crossover(optimizer)))


def test_pure_gossip_of_many_workers_takes_three_rounds_also_with_keys_of_crossover():
    options = {"overlap": False, "from_scratch": True, "rank": 0, "kinds": ["gossip"]}
    advice = plan.recommend(1e6, 64, 1.0, plan.Link(4e6 * 50, 0.0), **options)
    opt = optax.sgd(0.1)
    expected = traced(cj.mix_after(opt, cj.multi_gossip(64)), 64)
    assert traced(cj.advised(opt, advice), 64) == expected
    config = load_config(num_workers=64)
    config.update_from_flattened_dict(link.exchange_to_keys(advice.exchange, config))
    assert traced(make_algorithm(config, opt, PARAMS), 64) == expected
    config = parse_command("--config=lm", "--config.num_workers=64", *format_flags(advice.exchange).split())
    assert traced(make_algorithm(resolve_for_hosts(config), opt, PARAMS), 64) == expected
    keys = link.exchange_to_keys(advice.exchange, load_config(num_workers=64, crossover={"seed": 1}))
    assert (keys["algorithm"], keys["crossover.rounds"], keys["crossover.wire"]) == ("crossover", 3, "int8")


@pytest.mark.parametrize("text", ["100", "fast", "0mbit", "-1gbit", "100mb"])
def test_what_is_no_rate_is_refused(text):
    with pytest.raises(ValueError, match="write --link=100mbit"):
        link.parse_link(text)


FINE_TUNING = dataclasses.replace(line.make_task(), pretrained=Variables({"slope": np.ones(24, np.float32)}))


def resolve_link(config, task, recorded, obstacle=None):
    """Return the values that --link gives simulated workers, with their low-rank mean still unchosen."""
    with (
        mock.patch.object(tasks, "make_task", return_value=task),
        mock.patch.multiple(gossip, find_obstacle=lambda *_: obstacle, choose_mean_rank=lambda config, _: config),
    ):
        return as_json(settle(config, ONE_DEVICE, jax.devices()[:1], StoredSettings(recorded or {})).config)


def chosen_for(keys, recorded=None, task=FINE_TUNING):
    config = load_config(task=configured().task)
    config.update_from_flattened_dict({"num_workers": 4, "link": "2mbit", "steps": 10_000} | keys)
    return resolve_link(config, task, recorded)


RATE = "schedule.learning_rate"
BLOCKING = {"algorithm": "crossover_overlap", "overlap": False, "crossover_overlap.peers": 1}
STREAMED = BLOCKING | {"crossover_overlap.stream": 16}
PURE = {"algorithm": "crossover", "crossover.wire": "int8", "crossover.stream": 16, "mean_rank": 0, "relative": True}


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, STREAMED | {"optimizer": "gossip_adamw", RATE: 4e-3}),
        ({"num_workers": 2}, STREAMED),
        ({"crossover.wire": "int4"}, PURE | {"crossover.wire": "int4"}),
        ({"link": "100kbit", "algorithm": "crossover"}, PURE),
        ({"link": "10gbit", "algorithm": "crossover_overlap"}, BLOCKING | {"crossover_overlap.stream": 1}),
        ({"algorithm": "crossover_overlap"}, STREAMED),
        ({"algorithm": "crossover_overlap", "crossover_overlap.stream": 3}, {"crossover_overlap.stream": 3}),
        ({"link": "10kbit", "crossover.local_steps": 4}, {"algorithm": "crossover", "crossover.stream": 1}),
        ({"link": "10gbit", "crossover.segments": 8}, {"algorithm": "crossover", "crossover.segments": 8}),
        ({"link": "10gbit", "algorithm": "outer"}, {"algorithm": "outer", "outer.every": 16}),
        ({"link": "10kbit", "steps": 320}, {"algorithm": "outer", "outer.every": 16}),
        ({"algorithm": "sgp"}, {"algorithm": "sgp", "optimizer": "gossip_adamw"}),
        ({"adamw.b1": 0.5}, {"gossip_adamw.b1": 0.5, "gossip_adamw.b2": 0.999}),
        ({"adamw.nesterov": True}, {"optimizer": "gossip_adamw", "gossip_adamw.nesterov": True, RATE: 4e-3}),
        ({"optimizer": "adamw"}, {"optimizer": "gossip_adamw", RATE: 4e-3}),
        ({"adamw.plain": True}, {"optimizer": "adamw", RATE: 8e-3}),
        ({"adamw.plain": True, RATE: 1e-3}, {"optimizer": "adamw", RATE: 1e-3}),
        ({"link": "10gbit", "adamw.b1": 0.5}, {"algorithm": "allreduce", "optimizer": "adamw", "adamw.b1": 0.5}),
        ({"link": "100kbit"}, {"algorithm": "outer", "relative": True, "optimizer": "adamw", RATE: 4e-3}),
        ({"crossover.during": True}, PURE | {"crossover.during": True}),  # a CPU hides nothing
    ],
)
def test_the_choice_has_the_optimizer_that_it_needs_and_a_stored_run_keeps_both(keys, expected, monkeypatch):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    chosen = chosen_for(keys)
    assert {key: chosen[key] for key in expected} == expected
    monkeypatch.setattr(link, "measure", None)
    assert chosen_for(keys, chosen) == chosen


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, {"algorithm": "diloco", "optimizer": "muon"}),
        ({"optimizer": "adamw"}, {"algorithm": "diloco", "optimizer": "adamw"}),
        ({"optimizer": "sgd"}, {"algorithm": "outer", "optimizer": "sgd"}),
        ({"link": "10mbit"}, BLOCKING | {"optimizer": "gossip_adamw"}),
        ({"link": "30mbit"}, BLOCKING),
        ({"link": "30mbit", "num_workers": 32}, BLOCKING | {"optimizer": "gossip_adamw"}),
    ],
)
def test_a_task_from_scratch_gets_what_the_decoder_gets(keys, expected, monkeypatch):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    keys = {"link": "100kbit"} | keys
    chosen = chosen_for(keys, task=line.make_task())
    assert {key: chosen[key] for key in expected} == expected
    monkeypatch.setattr(link, "measure", None)
    assert chosen_for(keys, chosen, line.make_task()) == chosen


@pytest.mark.parametrize(("rate", "count"), [("100kbit", 1), ("10mbit", 0)])
def test_a_task_whose_given_weights_may_be_random_hears_of_diloco(rate, count, monkeypatch, capsys):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    chosen_for({"link": rate})
    assert capsys.readouterr().out.count("are random, take --algorithm=diloco") == count


@pytest.mark.parametrize("task", [FINE_TUNING, line.make_task()], ids=["outer", "diloco"])
@pytest.mark.parametrize("partition", ["iid", "dirichlet", "by_label"])
def test_outer_steps_name_the_alternative_and_warn_on_non_iid_data(task, partition, monkeypatch, capsys):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    keys = {"link": "100kbit", "dataset.partition": partition}
    chosen_for(keys, task=task)
    said = capsys.readouterr().out
    seconds = 1 + 1e6 / 16 * (8 + 32 / 256) / 100e3
    assert f"--algorithm=crossover_overlap gossips at every step instead, at {seconds:.3g} s a step" in said
    assert ("WARNING: outer steps cost much accuracy on non-IID data" in said) == (partition != "iid")
    assert STREAMED.items() <= chosen_for(keys | {"algorithm": "crossover_overlap", "mean_rank": 0}, task=task).items()
    said = capsys.readouterr().out
    assert f"makes a step {seconds:.3g} times as long" in said
    assert "outer steps" not in said


def test_each_candidate_has_its_time_to_the_same_loss(monkeypatch, capsys):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    chosen_for({"link": "10mbit", "steps": 1000})
    lines = re.findall(r"([\d:]+) = ([\d,]+) steps of ([\d.]+) s: (.*)", capsys.readouterr().out)
    seconds = [functools.reduce(lambda total, part: 60 * total + int(part), time.split(":"), 0) for time, *_ in lines]
    assert seconds == sorted(seconds)
    assert seconds == pytest.approx([int(n.replace(",", "")) * float(step) for _, n, step, _ in lines], rel=0.01)
    by_name = {name: (n, float(step)) for _, n, step, name in lines}
    assert any("gossip" in name and int(n.replace(",", "")) > 1000 for name, (n, _) in by_name.items())
    ring = 2 * 3 / 4 * 32e6 / 10e6  # seconds, for four workers
    assert by_name["An all-reduce in float32"] == ("1,000", pytest.approx(1 + ring, rel=0.01))


@functools.cache
def make_decoder_task():
    return tasks.make_task(make_request(load_config("lm")))


def chosen_for_lm(keys, recorded=None, obstacle=None):
    return resolve_link(load_config("lm", **{"link": "200kbit"} | keys), make_decoder_task(), recorded, obstacle)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, {"algorithm": "diloco", "diloco.every": plan.DILOCO_EVERY, "optimizer": "muon"}),
        ({"steps": 100}, {"algorithm": "diloco", "diloco.every": 5, "optimizer": "muon"}),
        ({"optimizer": "adamw"}, {"algorithm": "diloco", "optimizer": "adamw", "adamw.b2": 0.99}),
        ({"adamw.b1": 0.8}, {"algorithm": "diloco", "optimizer": "adamw", "adamw.b1": 0.8}),
        ({"optimizer": "gossip_adamw"}, {"algorithm": "outer", "optimizer": "gossip_adamw"}),
        ({"optimizer": "sgd"}, {"algorithm": "outer", "optimizer": "sgd"}),
        ({"algorithm": "crossover"}, {"algorithm": "crossover", "optimizer": "gossip_adamw"}),
        ({"algorithm": "diloco", "diloco.every": 7}, {"algorithm": "diloco", "diloco.every": 7}),
    ],
)
def test_pretraining_on_a_slow_link_takes_diloco_and_muon_unless_the_user_has_chosen(keys, expected, monkeypatch):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    chosen = chosen_for_lm(keys)
    assert {key: chosen[key] for key in expected} == expected
    monkeypatch.setattr(link, "measure", None)
    assert chosen_for_lm(keys, chosen) == chosen


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"link": "700mbit"}, BLOCKING | {"crossover_overlap.stream": 1}),
        ({"link": "100mbit"}, BLOCKING | {"crossover_overlap.stream": 4}),
        ({"link": "100gbit", "optimizer": "gossip_adamw"}, BLOCKING | {"crossover_overlap.stream": 1}),
        ({"link": "100gbit", "algorithm": "crossover"}, {"crossover.rounds": 1, "crossover.wire": "int8"}),
        ({"link": "100gbit", "algorithm": "crossover", "num_workers": 32}, {"crossover.rounds": 3}),
    ],
)
def test_the_decoder_gets_the_gossip_and_the_optimizer_that_were_studied(keys, expected, monkeypatch):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 0.2))  # 160 Mbit/s are one model per step
    chosen = chosen_for_lm(keys)
    assert {key: chosen[key] for key in expected} == expected
    assert (chosen["optimizer"], chosen[RATE]) == ("gossip_adamw", 0.016)


def test_a_stored_run_of_the_decoder_keeps_its_three_rounds_and_plain_adamw():
    plain = load_config("lm", **{"adamw.plain": True})
    stored = as_json(resolve_without_task(plain)) | {"link": "900mbit"}
    assert (stored["crossover.rounds"], stored["optimizer"]) == (3, "adamw")
    assert chosen_for_lm({"link": "900mbit"}, stored) == stored


@pytest.mark.parametrize(
    ("platform", "latency", "keys", "streams"),
    [
        ("cpu", 1e-4, {}, True),
        ("cpu", 0.05, {}, False),  # four latencies in each step of 1 s
        ("gpu", 0.05, {}, True),
        ("tpu", 0.05, {}, True),
        ("gpu", 0.5, {}, False),
        ("gpu", 0.05, {"algorithm": "diloco", "diloco.delay": 0}, False),
        ("gpu", 0.05, {"steps": 100}, False),  # two of five steps would be overwritten
        ("gpu", 0.05, {"algorithm": "diloco", "diloco.isotropic": True}, False),
        ("gpu", 0.05, {"algorithm": "diloco", "diloco.stream": False}, False),
        ("cpu", 0.05, {"algorithm": "diloco", "diloco.stream": True, "steps": 20}, True),
    ],
)
def test_diloco_streams_unless_that_is_slower(platform, latency, keys, streams, monkeypatch, capsys):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    monkeypatch.setattr(plan, "LATENCY", latency)
    monkeypatch.setattr(link, "_find_platform", lambda _: platform)
    chosen = chosen_for_lm(keys)
    assert (chosen["algorithm"], chosen["diloco.stream"]) == ("diloco", streams)
    assert chosen["diloco.delay"] < chosen["diloco.every"]
    assert f"--config.diloco.stream={streams}" in capsys.readouterr().out
    assert chosen_for_lm(keys, chosen) == chosen


@pytest.mark.parametrize(
    ("keys", "fits", "expected"),
    [
        ({}, True, {"algorithm": "crossover_overlap", "optimizer": "gossip_adamw", "gossip_adamw.weight_decay": 0.1}),
        ({}, False, BLOCKING),
        ({"overlap": False}, True, BLOCKING | {"optimizer": "gossip_adamw", "mean_rank": None}),
        ({"overlap": True}, False, {"algorithm": "crossover_overlap", "overlap": True}),
        ({"crossover.during": True}, False, {"crossover.peers": 1, "crossover.rounds": 1, "crossover.ahead": True}),
        ({"num_workers": 16, "mean_rank": 0}, True, {"algorithm": "crossover_overlap", "crossover_overlap.peers": 3}),
        ({"num_workers": 16, "link": "300mbit"}, True, {"optimizer": "gossip_adamw", "mean_rank": None}),
        ({"num_workers": 16, "link": "10mbit"}, True, {"algorithm": "crossover_overlap", "crossover_overlap.peers": 1}),
        ({"crossover.during": False}, True, {"crossover.peers": 1, "crossover.rounds": 1, "crossover.during": False}),
        ({"crossover.local_steps": 2}, True, {"crossover.during": False}),
        ({"optimizer": "muon"}, True, {"algorithm": "crossover_overlap", RATE: 0.02}),
        ({"optimizer": "muon", "link": "800mbit"}, True, {"allreduce.wire": "bfloat16", RATE: 0.02}),
    ],
)
def test_accelerators_overlap_where_memory_and_the_users_keys_allow_it(keys, fits, expected, monkeypatch):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    monkeypatch.setattr(link, "_find_platform", lambda _: "gpu")
    keys = {"link": "30mbit"} | keys
    chosen = chosen_for_lm(keys, obstacle=None if fits else "memory is short")
    assert {key: chosen[key] for key in expected} == expected
    assert chosen_for_lm(keys, chosen) == chosen


@pytest.mark.parametrize(
    ("platform", "hosts", "keys", "stream", "overlaps"),
    [  # the model takes 0.8 s. Blocking, a stream of 4 takes 1.2 s and 10 % more steps, and one of 8 1.1 s and 14 %
        ("gpu", 8, {}, 1, [True, False]),
        ("cpu", 8, {}, 8, [True, False]),
        ("cpu", 8, {"overlap": True}, 8, [True]),
        ("cpu", 8, {"overlap": False}, 8, [False]),
        ("cpu", 1, {}, 8, [False]),
    ],
)
def test_cpu_hosts_overlap_without_counting_on_it(platform, hosts, keys, stream, overlaps, monkeypatch):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    monkeypatch.setattr(link, "list_parameter_shapes", lambda _: [(1000, 1000)])
    monkeypatch.setattr(link, "_find_platform", lambda _: platform)
    monkeypatch.setattr(link, "jax", mock.Mock(process_count=lambda: hosts))
    config = resolve_for_hosts(load_config("lm", link="10mbit", mean_rank=4, **keys))
    exchanges = [advice.exchange for _, advice in link.advise(config, make_decoder_task(), 8).candidates]
    assert (exchanges[0].stream, [each.overlap for each in exchanges]) == (stream, overlaps)


@pytest.mark.parametrize("keys", [{}, {"allreduce.overlap": False}, {"optimizer": "gossip_adamw"}], ids=str)
def test_allreduce_overlaps_unless_the_users_keys_rule_it_out(keys, monkeypatch):
    monkeypatch.setattr(link, "_find_platform", lambda _: "gpu")
    config = load_config("lm", **keys)
    workload = 1_000_000, 8, 1.0, plan.Link(4e6 * 10, 0.0)  # a blocking all-reduce adds 9 % in bfloat16
    mesh = cj.make_mesh(8, devices=jax.devices()[:8])
    advice = link._get_advice(config, workload, [(1000, 1000)], mesh, overlap=True, from_scratch=True)
    assert link.exchange_to_keys(advice.exchange, config).get("allreduce.overlap", False) == (not keys)
    assert (advice.exchange.kind == "allreduce") == (
        "optimizer" not in keys
    )  # in int8, a blocking all-reduce adds under 5 %


def test_the_link_s_muon_is_that_of_the_flags_and_of_the_plan(monkeypatch, capsys):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    by_flags = settle(load_config("lm", algorithm="diloco", optimizer="muon"), ONE_DEVICE).config
    assert chosen_for_lm({}) | {"link": None} == as_json(by_flags)
    assert "Taking --algorithm=diloco --config.diloco.stream=True --optimizer=muon" in capsys.readouterr().out
    advice = plan.recommend(1e6, 8, 1.0, plan.Link(25e3, 1e-4), overlap=False, from_scratch=True)
    opt = optax.sgd(0.1)
    expected = traced(eval(advice.take, vars(cj) | {"opt": opt}), 8)
    assert traced(cj.advised(opt, advice), 8) == expected
    counting = optax.chain(optax.sgd(1.0, momentum=0.5, nesterov=True), count_refusals())  # for the metrics
    expected = traced(eval(advice.take, {"diloco": partial(cj.diloco, outer_optimizer=counting), "opt": opt}), 8)
    assert traced(make_algorithm(by_flags, opt, PARAMS), 8) == expected


@pytest.mark.parametrize(("num_hosts", "keys", "count"), [(2, {}, 1), (1, {}, 0), (2, {"link": "auto"}, 0)])
def test_several_hosts_without_a_link_hear_of_the_flag(num_hosts, keys, count, capsys):
    link.suggest_link_flag(load_config("lm", **keys), line.make_task(), num_hosts)
    assert capsys.readouterr().out.count("--link=auto") == count


def test_a_run_that_began_with_plain_adamw_and_an_overlapped_exchange_keeps_them(monkeypatch):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    recorded = chosen_for({"optimizer": "adamw", RATE: 1e-3, "crossover.during": True})
    assert chosen_for({}, recorded) == recorded


@pytest.mark.parametrize(("num_workers", "inner"), [(2, {}), (3, {"fsdp": 2})])
def test_rate_and_latency_follow_from_the_times_of_a_small_and_a_large_message(num_workers, inner, monkeypatch):
    mesh = cj.make_mesh(num_workers, inner, devices=jax.devices()[: num_workers * inner.get("fsdp", 1)])
    times = iter([0.25, 2.25])
    monkeypatch.setattr(probe, "slowest", lambda _: next(times))
    assert probe.measure_link(mesh, 4_000_000) == plan.Link(500_000, 0.25)


def test_simulated_workers_have_no_link_to_measure():
    with pytest.raises(ValueError, match="no link to measure"):
        chosen_for({"link": "auto"})


def on_slow_link(**keys):
    config = configured(link="100kbit", **keys)
    config.leave_open(*keys_with(is_exchange=True))
    return config


@pytest.mark.slow
def test_a_resumed_run_keeps_its_choice_whatever_a_step_takes(tmp_path, monkeypatch, capsys):
    measure, seconds = link.measure, 0.1  # 1,250 bytes at 100 kbit/s
    monkeypatch.setattr(link, "measure", lambda *args: (measure(*args)[0], seconds))
    whole, _ = train.train(on_slow_link(), tmp_path / "whole")
    assert "Blocking gossip of 1/" in capsys.readouterr().out
    recorded = json.loads((tmp_path / "whole" / "config.json").read_text())
    assert recorded["crossover_overlap.stream"] > 1
    train.train(on_slow_link(steps=10), tmp_path / "parts")
    seconds = 100.0
    resumed, _ = train.train(on_slow_link(), tmp_path / "parts", resume=Resume(allow=["steps"]))
    jax.tree.map(np.testing.assert_array_equal, resumed, whole)
    train.train(on_slow_link(), tmp_path / "new")
    assert "--algorithm=allreduce" in capsys.readouterr().out
