"""Predicted step times on given links, compared with calculations by hand."""

import itertools
import math
import pathlib
import re

import jax
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.__main__ import main
from crossover_jax.costs import extra_steps, plan
from crossover_jax.costs.exact_means import assume_shapes, low_rank_bytes, measurement_bytes
from crossover_jax.costs.traced import wire_bytes

LINK = plan.Link(rate=100e6, latency=1e-3)  # a million float32 take 40 ms


def step_of(name, wire="float32", *, workers=16, compute=0.09, link=LINK, inside=0.0):
    (found,) = (w for w in plan.ways(1e6, workers, compute, link, inside) if (w.name, w.wire) == (name, wire))
    return found


def test_steps_are_those_counted_by_hand():
    ring = 4 * 1e-3 + 2 * 15 / 16 * 0.04  # 79 ms
    assert step_of("allreduce").step == pytest.approx(0.09 + ring)
    assert step_of("allreduce, beside the backward pass").step == pytest.approx(0.03 + ring)  # a third is forward
    assert step_of("crossover").step == pytest.approx(0.09 + 0.041)
    assert step_of("crossover, during").step == pytest.approx(0.09)
    assert step_of("crossover, during", compute=0.02).step == pytest.approx(0.041)
    assert step_of("crossover, 3 rounds", "int8").sent == 3 * 65 / 64 * 1e6
    assert step_of("crossover, 3 rounds", "int8").transfer == pytest.approx(3 * (1e-3 + 65 / 64 * 0.01))
    one_round = 1e-3 + 65 / 64 * 0.01
    assert step_of("crossover, 3 rounds, during", "int8").step == pytest.approx(0.09 + 2 * one_round)
    assert step_of("crossover, 3 peers, during", "int8", compute=0.02).step == pytest.approx(3 * one_round - 2e-3)
    # 41 ms of exchange span three steps of 15 ms, with a third of the model in each.
    streamed = step_of("crossover, streamed over 3 steps", compute=0.015)
    assert (streamed.sent, streamed.step) == (pytest.approx(4e6 / 3), pytest.approx(0.015))


def test_small_messages_take_the_gap_and_swaps_take_twice_as_long():
    link = LINK._replace(gap=2e-3)
    assert plan.allreduce_seconds(8.0, 8, link) == pytest.approx(3e-3 + 14 * 2e-3)
    assert plan.allreduce_seconds(4e6, 8, link) == pytest.approx(3e-3 + 14 * 5e-3)
    assert plan.gossip_seconds(8.0, link, rounds=3) == pytest.approx(3 * 3e-3)
    assert plan.gossip_seconds(4e6, link, swaps=1 / 3) == pytest.approx(1e-3 + (0.04 + 0.04 + 0.08) / 3)


def test_gradients_averaged_inside_a_worker_add_to_its_step_but_for_the_reference():
    assert step_of("crossover, during", inside=0.05).step == pytest.approx(0.14)
    assert step_of("allreduce, beside the backward pass", inside=0.05, workers=2).step == pytest.approx(0.121)


def test_the_fastest_comes_first_and_fewer_bytes_before_more():
    found = plan.ways(1e6, 16, 1.0, LINK)
    assert [(way.step, way.sent) for way in found] == sorted((way.step, way.sent) for way in found)
    assert (found[0].name, found[0].wire) == ("crossover, during", "int8")


def test_outer_steps_are_counted_by_hand():
    found = {(way.name, way.wire): way for way in plan.outer_ways(1e6, 16, 0.01, LINK, every=(4, 16))}
    ring = 4 * 1e-3 + 2 * 15 / 16 * 0.04  # 79 ms
    assert found["DiLoCo, every 4", "float32"].step == pytest.approx(0.01 + ring / 4)
    assert found["gossip outer, every 4", "float32"].step == pytest.approx(0.01 + 0.041 / 4)
    assert found["gossip outer, every 4, overlapped", "float32"].step == pytest.approx(0.041 / 4)  # longer than 4 steps
    assert found["gossip outer, every 16, overlapped", "float32"].step == pytest.approx(0.01)
    int4 = found["gossip outer, every 16, overlapped", "int4"]
    assert int4.sent == pytest.approx(33 / 64 * 1e6 / 16)
    assert int4.transfer == pytest.approx(1e-3 + 33 / 64 * 0.01)
    with pytest.raises(ValueError, match=r"`every` must be at least 1, got 0\."):
        plan.outer_ways(1e6, 16, 0.01, LINK, every=(0,))


def test_the_command_shows_outer_steps_and_bytes_per_token(capsys):
    links = ["--params", "1e6", "--workers", "16", "--compute-ms", "10", "--link", "0.8gbit"]
    assert main(["plan", *links, "--every", "16", "--tokens", "1000"]) == 0
    shown = capsys.readouterr().out
    assert "Less often" in shown
    lines = [line.split() for line in shown.splitlines() if line.startswith("gossip outer, every 16, overlapped")]
    (line,) = (line for line in lines if "float32" in line)
    assert line[-8:] == ["0.25", "MB", "40.05", "ms", "10", "ms", "250", "B"]


def test_gossip_s_time_does_not_depend_on_the_number_of_workers_and_all_reduce_s_does():
    assert len({step_of("crossover", workers=n).step for n in (2, 64, 10_000)}) == 1
    times = [step_of("allreduce", workers=n).transfer for n in (2, 16, 256)]
    assert times == sorted(times)
    assert times[0] == pytest.approx(1e-3 + 0.04)  # two workers swap


def saved(rate, workers=16):
    link = plan.Link(rate, LINK.latency)
    of_gossip, *of_allreduces = (
        step_of(name, workers=workers, link=link).step
        for name in ("crossover, during", "allreduce", "allreduce, overlapped")
    )
    return 1 - of_gossip / min(of_allreduces)


def test_between_the_rates_where_gossip_pays_it_saves_5_percent_and_beyond_them_less():
    low, high = plan.where_it_pays(1e6, 16, 0.09, LINK)
    assert low == plan.RATES[0]
    assert saved(high) > 0.05 > saved(1.02 * high)
    assert high == pytest.approx(7.5e6 / (0.09 / 0.95 - 0.094), rel=0.02)  # 0.09 + 0.004 + 7.5e6 / rate = 0.09 / 0.95
    low, high = plan.where_it_pays(1e6, 2, 0.09, LINK)  # two workers send the same: slow links leave nothing to save
    assert saved(0.98 * low, 2) < 0.05 < saved(low, 2)
    assert saved(high, 2) > 0.05 > saved(1.02 * high, 2)
    assert plan.where_it_pays(1.0, 2, 1e9, plan.Link(1e9, 0.0)) is None
    waiting = plan.where_it_pays(1.0, 16, 0.0, plan.Link(1e9, 10.0))
    assert waiting == (plan.RATES[0], plan.RATES[-1])


def test_groups_average_among_members_and_then_send_their_parts():
    found = {own.gossiping: own for own in plan.groups(1e6, 12, 0.09, LINK)}
    assert {n: own.members for n, own in found.items()} == {2: 6, 3: 4, 4: 3, 6: 2, 12: 1}
    averaging = 2e-3 + 2 * 3 / 4 * 0.04
    assert found[3].averaging == pytest.approx(averaging)
    assert found[3].step == pytest.approx(0.09 + 1.5 * averaging)  # gradients, and the model gathered
    assert found[6].step == pytest.approx(0.09 + 1.5 * (1e-3 + 2 * 1 / 2 * 0.04))
    assert found[12].step == pytest.approx(0.09)
    assert found[12].averaging == 0.0
    # Without compute the link carries both, one after the other.
    busy = {own.gossiping: own.step for own in plan.groups(1e6, 12, 0.0, LINK, inside=1e-3)}
    assert busy[3] == pytest.approx(1.5 * averaging + 1e-3 + 0.01)
    assert busy[12] == pytest.approx(0.041)


def test_the_command_prints_the_table_and_refuses_in_one_line(capsys):
    given = ["plan", "--params", "25.6e6", "--workers", "64", "--compute-ms", "200", "--link", "25gbit"]
    assert main(given) == 0
    printed = capsys.readouterr().out
    assert "64 workers, 25.6 million parameters, 200 ms of compute, links of 25 Gbit/s, 50 µs" in printed
    assert ["crossover,", "during", "float32", "102.4", "MB", "32.82", "ms", "200", "ms"] in [
        line.split() for line in printed.splitlines()
    ]
    for wrong, message in (
        (["--workers", "1"], "`workers` must be at least 2, got 1."),
        (["--params", "0"], "`--params` must be positive, got 0."),
        (
            ["--link", "0gbit"],
            "`--link` must be a positive rate in kbit, mbit or gbit per second, got '0gbit': write --link=100mbit.",
        ),
        (["--chips", "4"], "`--ici-gbps` must be positive for 4 chips, got nothing."),
        (["--chips", "4", "--ici-gbps", "0"], "`--ici-gbps` must be positive for 4 chips, got 0."),
        (["--chips", "0"], "`--chips` must be positive, got 0."),
        (["--ici-gbps", "400"], "`--chips` must be given with `--ici-gbps`, got nothing."),
        (["--micro-batches", "0"], "`--micro-batches` must be positive, got 0."),
        (["--link-us", "-1"], "`--link-us` must not be negative, got -1."),
        (["--compute-ms", "-1"], "`--compute-ms` must not be negative, got -1."),
    ):
        assert main([*given, *wrong]) == 2
        assert capsys.readouterr().err == message + "\n"
    with pytest.raises(SystemExit) as ended:
        main(given[:-2])
    assert ended.value.code == 2
    assert "the following arguments are required: --link" in capsys.readouterr().err


ROUND_FIGURES = {  # the same for up to 32 workers, and for gossip in proportion to the stream's logarithm
    "gossip": {1: (2, 2), 4: (10, 10), 16: (18, 18)},
    "gossip at half the rank": {4: (15, 15)},
    "pure gossip": {1: (20, 20), 16: (60, 60)},
    "DiLoCo": {5: (90, 90), 20: (90, 90)},
}


def by_trying_all(params, workers, compute, link, inside, overlap):
    """The choice that reaches the loss soonest, found by evaluating each from the equations."""
    work, shapes, int8 = compute + inside, assume_shapes(params), 65 / 64 * params
    ring = lambda size: math.ceil(math.log2(workers)) * link.latency + 2 * (workers - 1) / workers * size / link.rate
    sizes = {"float32": 4 * params, "bfloat16": 2 * params, "int8": int8}
    choices = [(("allreduce", wire), work + ring(size), 1) for wire, size in sizes.items()]
    if hidden := [choice for choice in choices if choice[1] <= 1.05 * work]:
        return hidden[0]
    usual = plan.default_rank(shapes, workers)
    for name, k in itertools.product(["usual", *["half"] * bool(usual), "pure"], [1, 2, 4, 8, 16]):
        rank, peers = usual // (1 + (name == "half")), 3 if name == "pure" and workers > 8 and k == 1 else 1
        figures = 4 * (workers * (2 * len(shapes) + 1) + 4)
        means = 0 if name == "pure" else ring(measurement_bytes(shapes) + low_rank_bytes(shapes, rank) + figures)
        steps = 1.2 + 0.1 * math.log2(k) if name == "pure" else 1.02 + 0.04 * math.log2(k) + 0.05 * (name == "half")
        steps = (1.2 if name == "pure" else 1.02) + 0.1 * math.log2(k) * workers / 8 if workers < 8 else steps
        seconds = int8 / k / link.rate
        step = max(work, link.latency + peers * seconds) if overlap else work + peers * (link.latency + seconds)
        choices.append(((name, k), step + means, steps))
    every = max(16, math.ceil((link.latency + int8 / link.rate) / work))
    choices.append((("outer", every), work + (link.latency + int8 / link.rate) / every, 1.9))
    choices = [(name, step, 1 + (steps - 1) * max(1, workers / 32)) for name, step, steps in choices]
    soonest = min(step * steps for _, step, steps in choices)
    return next(each for each in sorted(choices, key=lambda each: each[2]) if each[1] * each[2] <= 1.01 * soonest)


def test_what_is_recommended_is_found_by_trying_all(monkeypatch):
    monkeypatch.setattr(extra_steps, "EXTRA_STEPS", ROUND_FIGURES)
    rng, seen = np.random.default_rng(0), set()
    for _ in range(300):
        workers, compute = int(rng.choice([2, 3, 8, 12, 32, 64, 96])), 10 ** rng.uniform(-2, 0.5)
        link = plan.Link(10 ** rng.uniform(6, 10), 10 ** rng.uniform(-5, -1))
        inside = float(rng.choice([0.0, 0.3, 0.9])) * compute
        overlap = bool(rng.integers(2))
        advice = plan.recommend(1e8, workers, compute, link, inside, overlap=overlap)
        exchange = advice.exchange
        rank = {None: "usual", 0: "usual" if exchange.shares_moment else "pure"}.get(exchange.rank, "half")
        others = {"allreduce": ("allreduce", exchange.wire), "outer": ("outer", exchange.every)}
        name, *costs = by_trying_all(1e8, workers, compute, link, inside, overlap)
        assert others.get(exchange.kind, (rank, exchange.stream)) == name
        assert [advice.step, advice.steps] == pytest.approx(costs)
        seen.update(name)
    assert seen >= {"float32", "bfloat16", "int8", "usual", "half", "pure", "outer", 1, 4, 16}


@pytest.mark.parametrize(
    ("exchange", "steps"),
    [
        (plan.default_gossip(8, stream=4), 1.04),
        (plan.default_gossip(4, stream=4), 1.1),  # too few for the low-rank mean
        (plan.default_gossip(4, stream=4, rank=2), 1.04),
        (plan.default_gossip(2, stream=4, rank=0), 1.25),
        (plan.default_gossip(20, stream=2), 1.06),
        (plan.default_gossip(64, stream=16), 1.56),
        (plan.default_gossip(8, stream=4, rank=40), 1.04),
        (plan.default_gossip(8, rank=2), 1.06),
        (plan.default_gossip(8, rank=1), 1.13),
        (plan.default_gossip(4, rank=0), 1.2),
        (plan.Exchange("diloco", 8, every=80), 2.5),
    ],
)
def test_extra_steps_are_interpolated_between_those_of_the_study(exchange, steps, monkeypatch):
    table = {"gossip": {1: (0, 4), 4: (4, 16)}, "gossip at half the rank": {4: (10, 20)}}
    table |= {"pure gossip": {1: (20, 30), 4: (40, 60)}, "DiLoCo": {5: (50, 60), 20: (100, 120)}}
    monkeypatch.setattr(extra_steps, "EXTRA_STEPS", table)
    assert extra_steps.predict_steps(exchange, [(4096, 4096)]) == pytest.approx(steps)


@pytest.mark.parametrize(
    ("workers", "latency", "options", "take"),
    [
        (2, 0.015, {"overlap": False}, "allreduce_sgd(opt)"),  # 218 ms; any gossip takes 215
        (2, 0.015, {"overlap": False, "from_scratch": True}, "allreduce_sgd(opt)"),
        (8, 0.3, {}, "crossover_adamw(lr, rank=0)"),  # an all-reduce waits three times
    ],
)
def test_no_accuracy_is_given_up_for_bytes_where_latency_dominates(workers, latency, options, take):
    assert plan.recommend(1e5, workers, 0.2, plan.Link(10e9 / 8, latency), **options).take == take


@pytest.mark.parametrize("rate", [1e10, 1.25e9, 2.5e8, 1e8, 5e7, 2e7, 1e5])
@pytest.mark.parametrize("workers", [2, 8, 64])
def test_what_is_recommended_can_be_written_so(workers, rate):
    advice = plan.recommend(25.6e6, workers, 0.2, plan.Link(rate, 5e-5))
    made = eval(advice.take, vars(cj) | {"opt": optax.sgd(0.1), "lr": 0.1})
    assert isinstance(made, cj.Algorithm | optax.GradientTransformation)


def test_the_command_says_what_to_take_and_why(capsys, monkeypatch):
    monkeypatch.setattr(extra_steps, "EXTRA_STEPS", ROUND_FIGURES)
    given = ["plan", "--params", "25.6e6", "--workers", "64", "--compute-ms", "200", "--link"]
    assert main([*given, "5gbit"]) == 0
    title, take, flags, reason, steps, *_ = capsys.readouterr().out.splitlines()
    assert title == "To train from scratch with adamw:"
    assert take == "Take  crossover_adamw(lr): 216.9 ms and 35.97 MB a step."
    assert flags == "Flags --algorithm=crossover_overlap --num_workers=64"
    assert "An overlapped all-reduce in bfloat16 makes a step 1.19 times" in reason  # 171 ms, of which 133 hide
    assert steps.startswith("Expect about 4 % more steps than AllReduce")
    assert main([*given, "200gbit"]) == 0
    assert "Take  allreduce_sgd(opt): 208.4 ms and 201.6 MB a step." in capsys.readouterr().out
    with pytest.raises(ValueError, match="`compute` must be positive to hide an exchange behind, got 0"):
        plan.recommend(1e6, 4, 0.0, LINK)
    with pytest.raises(ValueError, match="`optimizer` must be one of adamw, muon, sgd, got 'lion'"):
        plan.recommend(1e6, 4, 1.0, LINK, optimizer="lion")
    with pytest.raises(ValueError, match="`kinds` must list some of allreduce, gossip, outer, diloco, got 'gossip'"):
        plan.recommend(1e6, 4, 1.0, LINK, kinds="gossip")
    with pytest.raises(ValueError, match="`reference` must be one of None, 'initial', 'following', got True"):
        plan.Exchange("gossip", 4, reference=True)


@pytest.mark.parametrize(
    ("transfer", "micro_batches", "latency", "step"),
    [(1.0, 1, 0.0, 6.1), (10.0, 1, 0.0, 12.0), (1.0, 4, 0.0, 6.1), (2.0, 4, 0.0, 7.0), (2.0, 4, 0.1, 10.2)],
)
def test_allreduce_hides_most_bytes_behind_the_last_backward_pass(transfer, micro_batches, latency, step):
    ways = plan.ways(1e6, 2, 6.0, plan.Link(4e6 / transfer, latency), micro_batches=micro_batches)
    assert {way[:2]: way.step for way in ways}["allreduce, overlapped", "float32"] == pytest.approx(step)


BFLOAT16 = "--algorithm=allreduce --config.allreduce.wire=bfloat16"


@pytest.mark.parametrize(
    ("given", "flags"),
    [  # an all-reduce of eight workers sends 224 Gbit in bfloat16, and one peer 65 Gbit
        ("--workers 8 --link 1200gbit", BFLOAT16),
        ("--workers 8 --link 400gbit", "--algorithm=allreduce --config.allreduce.overlap=True"),
        ("--workers 8 --link 400gbit --micro-batches 4", f"{BFLOAT16} --config.allreduce.overlap=True"),
        ("--workers 8 --link 200gbit", f"{BFLOAT16} --config.allreduce.overlap=True"),
        ("--workers 8 --link 200gbit --micro-batches 4", "--algorithm=crossover_overlap"),
        ("--workers 8 --link 400gbit --link-us 20000", f"{BFLOAT16} --config.allreduce.overlap=True"),
        ("--workers 8 --link 200gbit --link-us 40000", "--algorithm=crossover_overlap"),
        ("--workers 8 --link 400gbit --link-us 200000", "--algorithm=crossover_overlap --config.mean_rank=0"),
        ("--workers 8 --link 17gbit", "--algorithm=crossover_overlap"),
        ("--workers 8 --link 16gbit", "--algorithm=crossover_overlap --config.crossover_overlap.stream=2"),
        ("--workers 9 --link 50gbit", "--algorithm=crossover_overlap"),
        ("--workers 9 --link 16gbit", "--algorithm=crossover_overlap --config.crossover_overlap.stream=2"),
    ],
)
def test_the_flags_for_8b_from_scratch(given, flags, capsys):
    assert main(["plan", "--params", "8e9", "--compute-ms", "4000", *given.split()]) == 0
    shown = capsys.readouterr().out
    assert re.findall(r"Flags (.*) --num_workers", shown) == [flags]
    assert ("In your own loop, AllReduce blocks" in shown) == ("allreduce.overlap" in flags)


@pytest.mark.parametrize("gbps", [50, 5])
def test_overlapped_advice_is_the_preset_that_sends_ahead(gbps, capsys):
    assert main(["plan", *f"--params 8e9 --workers 32 --compute-ms 3600 --link {gbps}gbit --fine-tune".split()]) == 0
    _, take, flags, *_ = lines = capsys.readouterr().out.splitlines()
    assert re.match(r"Take  crossover_adamw\(lr(, stream=\d+)?(, rank=\d+)?\)", take)
    assert flags.startswith("Flags --algorithm=crossover_overlap")
    assert [line for line in lines if "e+0" in line] == []


@pytest.mark.parametrize("options", [{}, {"micro_batches": 1, "overlap": False}])
def test_no_overlapped_allreduce_is_advised_for_own_loops_or_cpus(options):
    assert plan.recommend(8e9, 8, 4.0, plan.Link(200e9 / 8, 5e-5), **options).exchange.kind == "gossip"


def test_the_command_gives_the_bytes_of_a_run_without_overlap(capsys):
    flags = "--params 1e6 --workers 4 --compute-ms 100 --link 0.1gbit --fine-tune --after --steps 100"
    assert main(["plan", *flags.split()]) == 0
    shown = capsys.readouterr().out
    exchange = 100 * float(re.search(r"overlap=False.* and (\S+) MB a step", shown)[1])
    total, *parts = re.search(r"sends (\S+) MB: exchange (\S+), evaluations (\S+), last mean (\S+)\.", shown).groups()
    by_hand = [exchange, 3 * 1.5 * 2 * 65 / 64, 1.5 * 4]  # an evaluation takes a rough mean first, also in int8
    assert [float(size) for size in (total, *parts)] == pytest.approx([sum(by_hand), *by_hand], abs=0.06)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("rate", [2e7, 1e6])
def test_the_time_of_diloco_is_that_of_its_traced_bytes(rate, stream):
    advice = plan.for_diloco(12.8e6, 8, 0.2, plan.Link(rate, 0.0), stream=stream)
    params = np.zeros(12_800_000, np.float32)
    algorithm = cj.advised(optax.sgd(0.1), advice)
    state = jax.eval_shape(algorithm.init, params)
    sent = wire_bytes(algorithm.update, params, state, params, np.int32(0), num_workers=8)
    per_period = sent * advice.exchange.every if stream else sent
    assert advice.step == pytest.approx(0.2 + per_period / rate / advice.exchange.every, rel=1e-3)
    assert advice.step <= 0.4
    assert advice.exchange.every == plan.DILOCO_EVERY or per_period / rate / (advice.exchange.every - 1) > 0.2
    in_a_run = plan.sent_in_a_run(12.8e6, advice, 3 * advice.exchange.every, evaluations=4)
    assert in_a_run["exchange"] == pytest.approx(3 * per_period, rel=2e-3)
    assert (in_a_run["evaluations"], in_a_run["last mean"]) == (0, stream * 1.75 * params.nbytes)


@pytest.mark.parametrize(
    ("overlap", "latency", "stream", "step"),
    [
        (True, 0.01, 20, 1.0),
        (True, 0.3, 1, 1 + (1.2 + 0.5) / 20),  # streamed: 1.2 + 0.5 / 20
        (False, 0.01, 1, 1 + (0.04 + 0.5) / 20),  # streamed: 1 + 0.04 + 0.5 / 20
        (False, 0.001, 20, 1 + 0.004 + 0.5 / 20),
    ],
)
def test_diloco_streams_unless_its_latencies_make_that_slower(overlap, latency, stream, step):
    link = plan.Link(rate=1.75 * 17 / 64 * 1e6 / 0.5, latency=latency)  # a mean's bytes take 0.5 s; it waits 4 times
    advice = plan.for_diloco(1e6, 8, 1.0, link, overlap=overlap)
    assert (advice.exchange.every, advice.exchange.stream, advice.step) == (20, stream, pytest.approx(step))
    assert advice.take == ("diloco(opt, every=20, stream=True)" if stream > 1 else "diloco(opt, every=20)")


def test_the_guide_s_slowest_links_for_diloco_are_those_counted_by_hand(capsys):
    flags = "--params 25.6e6 --workers 8 --compute-ms 200 --link 1gbit --every 20"
    assert main(["plan", *flags.split()]) == 0
    printed = re.search(r"5 % to a step: (\S+) Mbit/s blocking, (\S+) Mbit/s streamed", capsys.readouterr().out)
    megabits, latencies = 1.75 * 25.6 * 17 / 8, 4 * 50e-6
    by_hand = [megabits / (20 * 0.01 - latencies), megabits / 20 / (0.21 - latencies)]
    assert [float(rate) for rate in printed.groups()] == pytest.approx(by_hand, rel=0.015)
    page = " ".join((pathlib.Path(__file__).parents[2] / "docs" / "diloco.md").read_text().split())
    assert flags in page
    assert all(f"{rate} Mbit/s" in page for rate in printed.groups())
    assert plan.slowest_link_for_diloco(1e6, 8, 0.2, plan.Link(1e9, 0.1), every=20, stream=True) is None


def test_the_exact_means_are_counted_by_hand():
    link, shapes = plan.Link(1e7, 1e-4), [(1000, 2000), (2000,)]
    advice = plan.recommend(2.002e6, 32, 4.0, link, from_scratch=True, shapes=shapes, kinds=["gossip"])
    assert advice.take == "crossover_adamw(lr)"
    all_reduced = 12 * 3000 * (2 + 4) + 2000 * 4 + measurement_bytes(shapes) + (32 * 5 + 4) * 4  # and the grids
    assert advice.step == pytest.approx(4.0 + 5 * 1e-4 + 2 * 31 / 32 * all_reduced / 1e7)


def test_many_workers_take_their_mean_more_often():
    assert [plan.for_diloco(1e6, workers, 1.0, LINK).exchange.every for workers in (16, 32)] == [20, 10]
