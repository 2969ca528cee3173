"""Islands of the application, in threads of one process: the same run as with `crossover-jax island`."""

import dataclasses
import errno
import json
import os
import re
import socket
import sys
import threading

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest

from crossover_jax import islands
from crossover_jax.islands.trainer import command as island_command
from crossover_jax.islands.trainer import export, report
from crossover_jax.islands.trainer import train as island
from crossover_jax.islands.trainer.ended import ENDED, Unfinished
from crossover_jax.islands.trainer.job import TAGS
from crossover_jax.islands.trainer.program import make_island_program
from crossover_jax.trainer import checkpoints, data, processes
from crossover_jax.trainer.checkpoints.resume import Resume
from crossover_jax.trainer.configs import default, lm
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.loading import load_config
from experiments.islands import virtual
from tests.trainer import slopes
from tests.trainer.helpers import Service, override_config, read_scalars, sigterm_at

# What the trainer makes of the preset's AdamW under gossip.
CORRECTED = {
    "optimizer": "gossip_adamw",
    "gossip_adamw.b2": 0.99,
    "gossip_adamw.weight_decay": 0.1,
    "adamw.b2": 0.95,
    "adamw.weight_decay": 5e-4,
}


@pytest.fixture
def config(tmp_path):
    config = lm.get_config()
    text = tmp_path / "text.txt"
    text.write_bytes(np.random.default_rng(0).integers(97, 123, 200_000, np.uint8).tobytes())
    config.dataset.data_dir = str(text)
    config.dataset.eval_split = "validation[0%:5%]"
    config.model.options.update(num_layers=1, width=16, num_heads=2, mlp_width=16)
    config.num_workers, config.batch_size, config.steps = 2, 16, 30
    config.log_every, config.checkpoint.every = 10, 10
    return config


@pytest.fixture
def slope():
    """The same sizes with the smallest of models, for tests that read nothing of a decoder or of text."""
    keys = {"num_workers": 2, "batch_size": 16, "steps": 30, "log_every": 10, "checkpoint.every": 10, "eval_every": 100}
    return load_config(task=slopes.small, **keys)


def settings(tmp_path, name, **keys):
    return island.Settings(islands.directory(tmp_path / "roster"), name, None, "127.0.0.1:0", patience=20.0, **keys)


def train(config, workdir, settings, **options):
    return island.train(config, workdir, settings, devices=jax.devices()[:1], **options)


def rows(workdir):
    return [json.loads(line) for line in (workdir / "metrics.jsonl").read_text().splitlines()]


def test_two_islands_train_until_the_clock_is_at_its_end_and_the_mean_is_exported(config, tmp_path):
    both = threading.Barrier(2)

    def when_both_train(step):
        if step.number == 2:  # the founder has waited until the other had its state
            both.wait(120)

    without = config.copy_and_resolve_references()  # orbax cannot run two saves at once in one process
    without.checkpoint.every = None
    threads = [
        threading.Thread(
            target=train,
            args=(own, tmp_path / name, settings(tmp_path, name, pace=0.05, wait=120.0)),
            kwargs={"on_step": when_both_train},
        )
        for name, own in (("a", config), ("b", without))
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    found = {name: rows(tmp_path / name) for name in "ab"}
    for name in "ab":
        last = found[name][-1]
        # 30 steps of 16 examples, from both islands together. test_unequal_sites.py bounds the overshoot.
        assert 480 <= last["clock"] <= 8 * (found["a"][-1]["step"] + found["b"][-1]["step"])
        assert last["train/loss"] < found[name][0]["train/loss"]
        assert last["participation"] > 0
        assert last["bits_per_byte"] > 0
    assert report.main([str(tmp_path)]) == 0
    page = (tmp_path / "report.html").read_text()
    assert all(f"<td>{found[name][-1]['bits_per_byte']:.6g}</td>" in page for name in "ab")
    assert "crossover, 2 workers" in page
    assert 'aria-label="own steps"' in page

    # As after a restart without peers: the island continues from its own checkpoint.
    longer = config.copy_and_resolve_references()
    with longer.unlocked():
        longer.steps = 40
    train(longer, tmp_path / "a", settings(tmp_path, "a"), resume=Resume(allow=["steps"]))
    behind = rows(tmp_path / "a")
    assert behind[-1]["step"] > found["a"][-1]["step"]
    assert behind[-1]["clock"] >= 640

    figures = export.export(tmp_path / "a", tmp_path / "model", step=behind[-1]["step"])  # its own model
    assert figures.loss == pytest.approx(behind[-1]["eval/mean/loss"], rel=1e-4)


def test_a_run_whose_clock_comes_to_its_end_between_two_steps_is_evaluated_nevertheless(config, tmp_path, monkeypatch):
    late, row, clock = [], island.IslandJob.row, islands.Island.clock.fget

    def row_while_others_deliver(*args):
        late.append(1000)
        return row(*args)

    monkeypatch.setattr(island.IslandJob, "row", row_while_others_deliver)
    monkeypatch.setattr(islands.Island, "clock", property(lambda self: clock(self) + sum(late)))
    config.checkpoint.every = None
    train(config, tmp_path / "a", settings(tmp_path, "a"))
    assert [("bits_per_byte" in found, found["step"]) for found in rows(tmp_path / "a")] == [(False, 10), (True, 11)]


def test_an_exchange_follows_the_end_of_its_step_not_the_dispatch(config, tmp_path, monkeypatch):
    """With devices that are behind their host, as accelerators are."""
    step, exchange = island.IslandJob.step, islands.Island.exchange
    was_computed = []

    @jax.jit
    def delayed(params, matrix):
        matrix = jax.lax.fori_loop(0, 40, lambda _, x: jnp.tanh(x @ x), matrix)
        return jax.tree.map(lambda leaf: leaf + matrix.sum(), params)

    def long_step(*args):
        state, metrics = step(*args)
        with jax.transfer_guard("allow"):
            return state._replace(params=delayed(state.params, np.zeros((400, 400), np.float32))), metrics

    def watched_exchange(self, params, *args, **keys):
        was_computed.append(all(leaf.is_ready() for leaf in jax.tree.leaves(params)))
        return exchange(self, params, *args, **keys)

    monkeypatch.setattr(island.IslandJob, "step", long_step)
    monkeypatch.setattr(islands.Island, "exchange", watched_exchange)
    config.steps, config.checkpoint.every = 2, None
    train(config, tmp_path / "a", settings(tmp_path, "a"))
    assert was_computed == [True] * 4


def test_who_comes_after_the_end_has_nothing_to_train(config, tmp_path, capsys):
    config.steps, config.checkpoint.every = 2, None
    train(config, tmp_path / "a", settings(tmp_path, "a"))
    (row,) = rows(tmp_path / "a")
    for name in ("train/loss", "clock", "bits_per_byte", "learning_rate"):
        assert read_scalars(tmp_path / "a", TAGS)[name, 4] == pytest.approx(
            row[name]
        )  # TensorBoard has the numbers of its row
    with pytest.raises(Unfinished, match="island b has trained nothing"):
        train(config, tmp_path / "b", settings(tmp_path, "b"))
    assert rows(tmp_path / "b") == []
    assert "the run has ended, at 32 examples: nothing is left for island b. A new run" in capsys.readouterr().out
    with pytest.raises(
        ValueError, match=r"^`--roster` must be a new folder for a new run, got that of a run that has e"
    ):
        train(config, tmp_path / "c", settings(tmp_path, "c", found=True))


@pytest.mark.slow
def test_an_island_that_is_started_again_after_the_end_says_if_it_has_missed_the_mean(config, tmp_path, capsys):
    config.steps = 2
    with pytest.raises(processes.Preempted):
        train(config, tmp_path / "a", settings(tmp_path, "a"), on_step=sigterm_at(1))
    island.mark_ended(islands.directory(tmp_path / "roster"), 32)
    with pytest.raises(Unfinished, match="island a has missed the end of the run"):
        train(config, tmp_path / "a", settings(tmp_path, "a"))
    (tmp_path / "roster" / ENDED).unlink()
    for _ in range(2):
        train(config, tmp_path / "a", settings(tmp_path, "a"))
    assert "WARNING" not in capsys.readouterr().out


def test_a_run_whose_only_island_was_killed_early_goes_on_from_its_first_checkpoint(slope, tmp_path):
    def killed_at_the_third(step):
        if step.number == 3:
            raise KeyboardInterrupt

    slope.steps = 4
    with pytest.raises(KeyboardInterrupt):
        train(slope, tmp_path / "a", settings(tmp_path, "a"), on_step=killed_at_the_third)
    (tmp_path / "roster" / "begun").touch()  # as a second later
    train(slope, tmp_path / "a", settings(tmp_path, "a"))
    assert rows(tmp_path / "a")[-1]["clock"] == 64


def test_an_island_evaluates_logs_and_resumes_as_a_mesh_does(config, tmp_path, bucket, monkeypatch):
    service = Service()
    monkeypatch.setitem(sys.modules, "wandb", service)
    examples = len(data.load("text", "train", data_dir=config.dataset.data_dir, sequence=64))
    config.steps, config.eval_every = 6, 39.5 / examples  # 12 own steps of 8 examples; evaluations at 5, 10 and the end
    with pytest.raises(processes.Preempted, match=r"^ended at step 7 by SIGTERM"):
        train(config, bucket, settings(tmp_path, "a"), on_step=sigterm_at(7), wandb="gossip")
    assert checkpoints.read_metadata(bucket, 7)["best"][0] == 5

    other = override_config(config, seed=1, dataset__train_split="train[:50%]")
    with pytest.raises(ValueError, match=r"seed is 0, not 1; .* --allow_config_change=.*seed") as error:
        train(other, bucket, settings(tmp_path, "a"))
    assert "dataset.train_split is train, not train[:50%]" in str(error.value)
    with pytest.raises(ValueError, match=r"^`config\.batch_size` must stay 16 in this workdir, got 32"):
        train(override_config(config, batch_size=32), bucket, settings(tmp_path, "a"))
    with pytest.raises(ValueError, match=r"^`config\.checkpoint\.every` must be a number where `workdir` has"):
        train(override_config(config, checkpoint__every=None), bucket, settings(tmp_path, "a"))

    train(config, bucket, settings(tmp_path, "a"), wandb="gossip")
    found = rows(bucket)
    assert [row["clock"] for row in found if "bits_per_byte" in row] == [40, 80, 96]
    assert [row["train/loss"] for row in service.rows] == [row["train/loss"] for row in found]
    assert json.loads((bucket / "config.json").read_text()) == as_json(config) | CORRECTED
    assert "begins from" in (bucket / "logs/process-0.log").read_text()


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]:x"])
def test_an_address_that_cannot_be_listened_on_is_one_sentence_before_data_are_read(host, config, tmp_path):
    config.dataset.data_dir = "nowhere"
    with socket.create_server(("127.0.0.1", 0)) as taken:
        bind = f"{host}:{taken.getsockname()[1]}" if host[0].isdigit() else host
        with pytest.raises(ValueError, match=rf"^`--bind` must be .*, got '?{re.escape(bind)}") as error:
            train(config, tmp_path / "a", settings(tmp_path, "a")._replace(bind=bind))
    assert "\n" not in str(error.value)


@pytest.mark.filterwarnings("ignore:the load_module")  # ml_collections reads configs by it
def test_the_flags_give_patience_to_the_roster_and_a_folder_by_the_name(monkeypatch):
    calls = []
    monkeypatch.setattr(island_command, "train", lambda *args, **_: calls.append(args))
    monkeypatch.setattr(island_command.sys, "setswitchinterval", lambda seconds: None)
    island_command.main(["--roster=roster", "--name=b", "--plain_text", "--patience=300"])
    ((_, workdir, own),) = calls
    assert (str(workdir), own.roster.patience, own.patience) == ("runs/island-b", 300, 300)


def test_a_checkpoint_has_the_clock_and_a_new_run_needs_new_folders(slope, tmp_path):
    slope.steps = 2
    train(slope, tmp_path / "a", settings(tmp_path, "a"))
    record = checkpoints.read_metadata(tmp_path / "a", checkpoints.steps(tmp_path / "a")[-1])
    assert sum(record["clock"].values()) == 32
    assert record["num_workers"] == 1
    assert record["config"]["algorithm"] == "alone"
    new = settings(tmp_path, "a")._replace(roster=islands.directory(tmp_path / "new"))
    with pytest.raises(ValueError, match=r"^`--workdir` must be a new folder for a new run, got .*/a, whose run has e"):
        train(slope, tmp_path / "a", new)


@pytest.mark.parametrize(("key", "value", "default"), [("crossover.stream", 4, 1), ("on_nan", "rollback", "'stop'")])
def test_a_key_that_islands_do_not_read_is_refused(key, value, default, config):
    config.update_from_flattened_dict({key: value})
    with pytest.raises(ValueError, match=f"^`config.{key}` must be {default} for islands, got {value!r}: of "):
        make_island_program(config)


def test_a_full_disk_ends_no_island(slope, tmp_path, capsys):
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "metrics.jsonl").symlink_to("/dev/full")
    slope.steps, slope.checkpoint.every = 2, None
    state = train(slope, tmp_path / "a", settings(tmp_path, "a", step_log="/dev/full"))
    assert np.isfinite(jax.tree.leaves(state.params)[0]).all()
    said = capsys.readouterr().out
    assert said.count("WARNING: --step_log could not be written, the run goes on: No space left") == 4
    assert said.count("WARNING: metrics.jsonl could not be written, the run goes on") == 1


@pytest.mark.parametrize(
    "error",
    [islands.NoState("nobody is there"), processes.Preempted("told to end")],
    ids=str,
)
def test_an_island_that_may_go_on_later_has_the_exit_code_that_says_start_again(error, monkeypatch, capsys):
    def fail(args):
        raise error

    monkeypatch.setattr(island_command, "settings_of_flags", fail)
    monkeypatch.setattr(island_command.sys, "setswitchinterval", lambda seconds: None)
    with pytest.raises(SystemExit) as ended:
        island_command.main(["--name=a"])
    assert ended.value.code == os.EX_TEMPFAIL
    assert capsys.readouterr().out == f"{error}\n"


@pytest.mark.parametrize(("number", "raised"), [(errno.ENOSPC, islands.NoState), (errno.EACCES, ValueError)])
def test_only_a_roster_that_is_away_for_a_while_is_tried_again(number, raised, slope, tmp_path, monkeypatch):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number), "roster/.a.island")

    monkeypatch.setattr(islands.directory, "announce", fail)
    slope.checkpoint.every = None
    with pytest.raises(raised, match=r"^`--roster` .*: '?roster/\.a\.island") as error:
        train(slope, tmp_path / "a", settings(tmp_path, "a"))
    assert str(error.value).startswith("`--roster` cannot be used now: ") == (number == errno.ENOSPC)


def test_the_mean_of_all_islands_is_exported_as_a_runs(config, tmp_path):
    made = make_island_program(config)
    config.steps = 2
    train(config, tmp_path / "a", settings(tmp_path, "a"))
    states = [made.init(), made.init()]
    states[1] = states[1]._replace(params=jax.tree.map(lambda x: x + 1, states[1].params))
    roster, ended, there = islands.directory(tmp_path / "others"), threading.Event(), []

    def stay(name, state):
        own = islands.Island(roster, name, like=state.params, tls=None, cut=made.exchange["cut"], wire=None)
        own._node.ledger.is_offered = lambda segment: False
        own.join(state, {})
        there.append(name)
        while not ended.wait(0.01):
            own.exchange(state.params, state)
        own.leave()

    threads = [threading.Thread(target=stay, args=pair) for pair in zip("xy", states, strict=True)]
    for thread in threads:
        thread.start()
    while len(there) < 2:
        ended.wait(0.01)
    others = str(tmp_path / "others")
    for said in ({"roster": others}, {"roster": others, "keys": "k", "plain_text": True}, {"plain_text": True}):
        with pytest.raises(ValueError, match="`--roster` must come with one of `--keys` and `--plain_text`"):
            export.export(tmp_path / "a", tmp_path / "model", **said)
    export.export(tmp_path / "a", tmp_path / "model", roster=others, plain_text=True)
    ended.set()
    for thread in threads:
        thread.join()
    with ocp.StandardCheckpointer() as checkpointer:
        exported = checkpointer.restore((tmp_path / "model" / "model").absolute())["params"]
    for leaf, mine in zip(jax.tree.leaves(exported), jax.tree.leaves(states[0].params), strict=True):
        np.testing.assert_allclose(leaf, mine[0] + 0.5, atol=1e-6)
    readme = (tmp_path / "model" / "README.md").read_text()
    assert "all islands" in readme
    assert readme.startswith("# decoder on text, trained by crossover\n")
    assert json.loads((tmp_path / "model" / "config.json").read_text()) == as_json(config) | CORRECTED


def test_another_algorithm_than_crossover_is_refused(config):
    config.algorithm = "alone"
    config.crossover.update(rounds=1, wire=None)
    with pytest.raises(ValueError, match="must be 'crossover' or 'diloco' for islands"):
        make_island_program(config)


def test_a_period_is_refused(config):
    config.period = 2
    with pytest.raises(ValueError, match="must be 1 for islands, got 2"):
        make_island_program(config)


def test_an_optimizer_that_needs_all_workers_is_refused_and_one_that_knows_their_number_is_not(config):
    """The first step of `gossip_adamw` is plain Adam's. In the second one it takes the noise of two islands away."""
    config.adamw, moved = default.get_config().adamw, {}
    for config.optimizer in ("adamw", "gossip_adamw"):
        config[config.optimizer].update(b2=0.99, weight_decay=0.0)
        made = make_island_program(config)
        state, batches = made.init(), made.batches("island-0@1", 0.0)
        for t in range(2):
            state, _ = made.step(state, next(batches), t, 0.01, "island-0@1")
            moved[config.optimizer, t] = np.concatenate([np.ravel(x) for x in jax.tree.leaves(state.params)])
        config.adamw = default.get_config().adamw
    np.testing.assert_allclose(moved["adamw", 0], moved["gossip_adamw", 0], atol=1e-7)
    assert np.abs(moved["adamw", 1] - moved["gossip_adamw", 1]).max() > 1e-3
    for config.optimizer in ("lars", "oracle_adamw"):
        config.gossip_adamw = default.get_config().gossip_adamw
        with pytest.raises(ValueError, match=r"`config\.optimizer` must be one that an island can run alone"):
            make_island_program(config)


def test_every_life_of_an_island_draws_its_own_dropout_masks(monkeypatch):
    images = data.Arrays(np.full((64, 28, 28, 1), 99, np.uint8), np.zeros(64, np.int32))
    monkeypatch.setattr(data, "load", lambda *_, **__: dataclasses.replace(data.DATASETS["mnist"], source=images))
    config = default.get_config()
    config.num_workers, config.batch_size, config.steps, config.dataset.name = 2, 16, 10, "mnist"
    config.model.name, config.model.options = "mlp", {"hidden": (32,), "dropout": 0.5}
    made = make_island_program(config)
    state, batch, lives = made.init(), next(made.batches("a@1", 0.0)), ("a@1", "a@1", "a@2", "b@1")
    losses = [made.step(jax.tree.map(jnp.copy, state), batch, 0, 0.1, life)[1]["loss"].item() for life in lives]
    assert losses[0] == losses[1]
    assert len(set(losses)) == 3


def test_islands_that_are_as_fast_train_on_the_batches_of_a_mesh(config):
    config.num_workers, config.batch_size = 4, 32
    made = make_island_program(config)
    dataset = data.load(
        "text", config.dataset.train_split, data_dir=config.dataset.data_dir, sequence=config.dataset.sequence
    )
    whole = data.train_batches(dataset, batch_size=32, num_workers=4, seed=config.seed, augment=False)
    first, second, third = (next(whole)["image"] for _ in range(3))
    own = [made.batches(f"island-{k}@7", 0.0) for k in range(4)]
    for batch in (first, second):
        np.testing.assert_array_equal(np.concatenate([next(one)["image"] for one in own]), batch)
    # A new life starts at the run's clock. A name that is no worker's gets its own batches, others in each life.
    np.testing.assert_array_equal(next(made.batches("c@8", 64.0))["image"][0], third[2])
    others = [next(made.batches(life, 64.0))["image"][0].tobytes() for life in ("mars@1", "mars@2", "island-4@1")]
    assert len({*others, *(part.tobytes() for part in third)}) == 7


@pytest.mark.slow
def test_islands_in_virtual_time_are_a_function_of_the_seed_and_survive_a_storm(config):
    config.num_workers, config.steps, config.crossover.rounds, config.crossover.wire = 4, 12, 1, None
    config.batch_size = 32
    made = make_island_program(config)
    events = (
        virtual.Event(0.1, "slow", (0,)),
        virtual.Event(0.3, "kill", (1, 2), 5.0),
        virtual.Event(0.5, "stop", (3,), 5.0),
        virtual.Event(0.6, "cut", (0, 1), 5.0),
        virtual.Event(0.7, "loss", (), 5.0, 0.05),
    )
    one, two = (virtual.train(made, virtual.World(events=events), 0) for _ in range(2))
    assert one == two
    assert one["delivered"] >= 384
    assert one["seconds"] > 15  # an undisturbed run would take 12 steps
    assert 0.1 < one["participation"] < 1


def test_distances_of_adams_moments_are_parts_of_their_means_norms():
    def state(params, mu, nu):
        moments = optax.ScaleByAdamState(jnp.zeros(2, jnp.int32), {"w": jnp.array(mu)}, {"w": jnp.array(nu)})
        return TrainState({"w": jnp.array(params)}, {}, ((), moments))

    row = virtual.distances(state([[0.0, 0], [6, 8]], [[1.0, 2], [5, 4]], [[2.0, 2], [2, 2]]))
    # Means: (3, 4), (3, 3) and (2, 2); both workers are 5, √5 and 0 away from them.
    assert row == pytest.approx({"consensus_distance": 5, "first_moments": (5 / 18) ** 0.5, "second_moments": 0})
    assert virtual.distances(TrainState({"w": jnp.ones((2, 1))}, {}, ())) == {"consensus_distance": 0}
