"""A run resumes with another algorithm."""

import itertools

import jax
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.algorithms.default_state import with_posted_statistics
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints.conversion import convert_optimizer_state
from crossover_jax.trainer.checkpoints.single_replica import get_optimizer_state
from crossover_jax.trainer.core.algorithms import ALGORITHMS
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.settings.checks import as_json
from tests.released import make
from tests.released.archives import unpack_archive
from tests.trainer.checkpoints.small_runs import assert_begins_from_mean, make_config, resume, set_up, store
from tests.trainer.helpers import assert_same_bits, read_rows, sigterm_at
from tests.trainer.settings.resolving import parse_command

ADVISED = {
    "allreduce": {"algorithm": "allreduce"},
    "overlap": {"algorithm": "crossover_overlap"},
    "multi_gossip": {"algorithm": "multi_gossip"},
    "streamed": {"algorithm": "diloco"},
    "overlap_whole": {"algorithm": "crossover_overlap", "relative": False},
    "blocking": {"algorithm": "diloco", "diloco.stream": False},
    "crossover_deltas": {"algorithm": "crossover", "relative": True},
}
RING = list(itertools.pairwise([*ADVISED, "allreduce"]))
PAIRS = [
    pytest.param(*pair, marks=() if pair in RING else pytest.mark.slow)
    for pair in itertools.permutations(ADVISED, 2)
    if set(pair) != {"streamed", "blocking"}
]
ALLREDUCE = {"algorithm": "allreduce", "optimizer": "adamw", "num_workers": 16}
GOSSIP = {"algorithm": "crossover", "optimizer": "gossip_adamw", "num_workers": 16}


@pytest.mark.parametrize(("first", "second"), PAIRS)
def test_weights_and_moments_carry_over_and_the_rest_is_that_of_a_new_run(first, second, tmp_path, capsys):
    old = store(tmp_path, ADVISED[first])
    new = resume(tmp_path, ADVISED[second], allow=["algorithm", "relative"])
    assert as_json(new.config) == as_json(set_up(ADVISED[second]).config)
    second_moment = [] if "allreduce" in (first, second) else ["nu"]  # that of the mean gradient is another
    assert_begins_from_mean(new.state, old.state, ["params", "mu", "count", *second_moment])
    assert "the rest of the algorithm's state begins anew" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("optimizer", "first", "second", "num_workers"),
    [("sgd", "overlap", "streamed", 2), ("muon", "allreduce", "overlap", 4), ("muon", "overlap", "blocking", 4)],
)
def test_other_optimizers_carry_over_with_the_learning_rate_of_a_new_run(
    optimizer, first, second, num_workers, tmp_path
):
    old = store(tmp_path, ADVISED[first] | {"optimizer": optimizer})
    keys = ADVISED[second] | {"optimizer": optimizer, "num_workers": num_workers}
    new = resume(tmp_path, keys)
    assert as_json(new.config) == as_json(set_up(keys).config)
    assert_begins_from_mean(new.state, old.state)


def test_the_user_s_learning_rate_for_plain_muon_stays_with_a_warning(tmp_path, capsys):
    store(tmp_path, ADVISED["overlap"] | {"optimizer": "muon", "muon.plain": True, "schedule.learning_rate": 0.123})
    new = resume(tmp_path, ADVISED["allreduce"] | {"optimizer": "muon"})
    assert new.config.schedule.learning_rate == 0.123
    assert "WARNING: Muon keeps the learning rate 0.123" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("algorithm", "change"),
    [
        ("crossover", {"algorithm": "multi_gossip"}),
        ("diloco", {"diloco.stream": False}),
    ],
)
def test_workers_go_on_as_they_are_if_the_state_is_the_same(algorithm, change, tmp_path):
    old = store(tmp_path, {"algorithm": algorithm})
    new = resume(tmp_path, {"algorithm": algorithm} | change, allow=list(change))
    assert_same_bits(jax.tree.leaves(new.state), jax.tree.leaves(old.state))


@pytest.mark.parametrize(
    ("first", "second", "key"),
    [
        ({"crossover.during": True, "crossover.ahead": True}, {}, "crossover.during"),
        (ADVISED["overlap"], ADVISED["overlap"] | {"overlap": False}, "overlap"),
        (ADVISED["overlap"] | {"overlap": False}, ADVISED["overlap"] | {"overlap": True}, "overlap"),
        ({"algorithm": "diloco"}, {"algorithm": "diloco", "diloco.refuse_outliers": False}, "diloco.refuse_outliers"),
    ],
)
def test_a_key_that_changes_an_algorithm_s_state_may_change(first, second, key, tmp_path):
    old = store(tmp_path, first)
    assert_begins_from_mean(resume(tmp_path, second, allow=[key]).state, old.state)


def test_a_change_is_refused_unless_it_is_allowed_and_the_moments_fit(tmp_path):
    store(tmp_path, ADVISED["overlap"] | {"clip_norm": 1.0})
    with pytest.raises(ValueError, match=r"or pass --allow_config_change=algorithm\.$"):
        resume(tmp_path, ADVISED["streamed"] | {"clip_norm": 1.0}, allow=[])
    for change in ({"optimizer": "sgd"}, {"clip_norm": None}):
        with pytest.raises(ValueError, match="must have the leaves of this config's state"):
            resume(tmp_path, ADVISED["streamed"] | change, allow=list(as_json(make_config({}))))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_the_optimizer_is_found_in_the_state_of_every_algorithm(algorithm):
    run = set_up({"algorithm": algorithm, "optimizer": "adamw"})
    params, _, state = run.program.shapes
    expected = jax.eval_shape(make_optimizer(run.config, 1).init, params)
    if algorithm == "crossover_overlap":
        expected = jax.eval_shape(with_posted_statistics, expected)
    assert jax.tree.structure(get_optimizer_state(state)) == jax.tree.structure(expected)


def test_gossip_s_adam_goes_on_with_steps_as_long_as_allreduce_s():
    noise = np.random.default_rng(0).normal(size=(210, 16, 500)).astype(np.float32)
    plain, gossip = optax.scale_by_adam(b2=0.99), cj.scale_by_gossip_adam(16)

    def take_steps(optimizer, state, gradients):
        return jax.lax.scan(lambda state, gradient: optimizer.update(gradient, state)[::-1], state, gradients)

    stored, _ = take_steps(plain, plain.init(noise[0, 0]), noise[:200].mean(1))
    _, expected = take_steps(plain, stored, noise[200:].mean(1))
    state = convert_optimizer_state(stored, gossip.init(noise[0, 0]), ALLREDUCE, GOSSIP)
    _, steps = jax.vmap(lambda gradients: take_steps(gossip, state, gradients), 1)(noise[200:])
    assert np.linalg.norm(steps.mean(0)) == pytest.approx(np.linalg.norm(expected), rel=0.2)


def test_the_share_of_noise_carries_over_between_gossips_and_scales_the_moment_for_allreduce():
    params = {"a": np.full(4, 2.0, np.float32), "frozen": None, "z": np.ones(2, np.float32)}
    other = cj.scale_by_gossip_adam(16).init(params)
    default = with_posted_statistics(other)
    stored = default._replace(nu=params, noise=np.float32([0.75, 0, 1]))
    converted = convert_optimizer_state(stored, other, GOSSIP, GOSSIP)
    np.testing.assert_allclose(converted.signal, [2, 0, 0], atol=1e-5)
    np.testing.assert_allclose(
        convert_optimizer_state(converted, default, GOSSIP, GOSSIP).noise, [0.75, 0, 1], atol=1e-5
    )
    plain = convert_optimizer_state(stored, optax.scale_by_adam().init(params), GOSSIP, ALLREDUCE)
    np.testing.assert_allclose([plain.nu["a"][0], plain.nu["z"][0]], [2 * (0.25 + 0.75 / 16), 1 / 16], rtol=1e-6)


@pytest.mark.parametrize(("first", "second"), [*itertools.permutations(["plain", "gossip", "default"], 2)])
def test_an_adam_to_which_muon_leaves_no_weight_converts(first, second):
    gossip = cj.scale_by_gossip_adam(16).init({})
    states = {"plain": optax.scale_by_adam().init({}), "gossip": gossip, "default": with_posted_statistics(gossip)}
    was, now = (ALLREDUCE if name == "plain" else GOSSIP for name in (first, second))
    converted = convert_optimizer_state(states[first]._replace(count=np.int32(7)), states[second], was, now)
    assert_same_bits(converted, states[second]._replace(count=np.int32(7)))


@pytest.mark.parametrize(
    ("first", "second"),
    [({"muon.plain": True}, {"muon.plain": False}), ({}, {"mean_rank": 0}), ({}, {"num_workers": 1})],
    ids=str,
)
def test_muon_s_correction_may_begin_or_end_with_the_learning_rate_of_a_new_run(first, second, tmp_path):
    keys = ADVISED["overlap"] | {"optimizer": "muon"}
    old = store(tmp_path, keys | first)
    new = resume(tmp_path, keys | second, allow=list(second))
    assert new.config.schedule.learning_rate == set_up(keys | second).config.schedule.learning_rate
    assert_begins_from_mean(new.state, old.state)


def test_an_overlapped_run_of_version_0_9_goes_on_with_the_flags_for_a_hang(tmp_path, monkeypatch):
    unpack_archive(make.HERE / "0.9-overlap.tar.xz", tmp_path)
    monkeypatch.chdir(tmp_path)
    expected = read_rows(tmp_path / "run")
    config = parse_command(*make.ON_FILES["0.9-overlap"].split()[3:], "--config.overlap=False")
    _, rows = trainer.train(config, "run", devices=jax.devices()[:4], resume=trainer.Resume(allow=["overlap"]))
    assert checkpoints.read_metadata(tmp_path / "run", 6)["config"]["overlap"] is False
    for key in ("learning_rate", "train/loss"):
        assert [row[key] for row in rows] == pytest.approx([row[key] for row in expected], rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"schedule.learning_rate": 0.02}, {"optimizer": "muon"}], ids=["adamw", "muon"])
def test_a_run_that_changes_its_algorithm_three_times_ends_near_allreduce(keys, tmp_path):
    def train(name, folder, **hooks):
        config = make_config(ADVISED[name] | keys | {"steps": 400})
        options = trainer.Resume(allow=["algorithm"])
        return trainer.train(config, tmp_path / folder, devices=jax.devices()[:4], resume=options, **hooks)[1][-1]

    for name, step in {"allreduce": 50, "overlap": 150, "streamed": 200}.items():
        with pytest.raises(trainer.Preempted):
            train(name, "changed", on_step=sigterm_at(step))
    loss = train("multi_gossip", "changed")["eval/mean/loss"]
    assert loss < 1.1 * train("allreduce", "whole")["eval/mean/loss"]  # seeds differ by about a tenth
