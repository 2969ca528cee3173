"""A task's data give the examples that their own library gives, also after a resume, or are refused at set-up."""

import collections
import contextlib
import dataclasses
import itertools
import types

import flax.struct
import grain
import jax
import jax.numpy as jnp
import numpy as np
import pyarrow as pa
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import data, tasks
from crossover_jax.trainer.configs import task as task_config
from crossover_jax.trainer.data import pipelines
from crossover_jax.trainer.data.batches import shuffle_indices
from crossover_jax.trainer.data.examples import as_split
from crossover_jax.trainer.settings.loading import with_arguments
from tests.trainer.helpers import assert_same_bits, override_config, sigterm_at

BATCH = 8
X = np.arange(48, dtype=np.float32).reshape(24, 2)
Y = np.arange(24, dtype=np.int32)
NUMBERS = grain.MapDataset.range(24)
NOISY = NUMBERS.shuffle(seed=1).random_map(lambda number, rng: number + rng.random(), seed=2)
SOME = NOISY.filter(lambda number: number > 5)
MIX = grain.MapDataset.mix([NOISY.repeat(), NOISY.map(np.negative).repeat()], [3, 1])
FEW_AHEAD = grain.ReadOptions(num_threads=2, prefetch_buffer_size=8)  # by default, each pass reads 500 in advance


def task_on(train_data, eval_data=Y, **fields):
    def loss(variables, batch, *, key, train):
        return (jax.tree.leaves(batch)[0] - variables.params) ** 2

    return trainer.Task(init=lambda key: jnp.zeros(()), loss=loss, train_data=train_data, eval_data=eval_data, **fields)


def config_of(**changes):
    return override_config(task_config.get_config(), **{"num_workers": 2, "batch_size": BATCH, "steps": 9} | changes)


def checked(train_data, eval_data=Y, preprocess=None, **changes):
    task = task_on(train_data, eval_data, preprocess=preprocess)
    return tasks.make_task(with_arguments(config_of(**changes), task=task, algorithm=None))


def read(task, num_steps=9, **how):
    """The examples of so many steps, along one axis."""
    with contextlib.closing(data.train_batches(task.train_data, batch_size=BATCH, num_workers=2, seed=0, **how)) as it:
        return jax.tree.map(lambda *x: np.concatenate(np.concatenate(x)), *itertools.islice(it, num_steps))


def first(examples, number=72):
    return np.float32(list(itertools.islice(examples, number)))


def assert_rows(x, y):
    order = shuffle_indices(np.arange(72), 24, seed=0)
    np.testing.assert_array_equal(x, X[order], strict=True)
    np.testing.assert_array_equal(y, Y[order], strict=True)


@pytest.mark.parametrize("pipeline", [NOISY, NOISY.batch(5), NOISY.to_iter_dataset().batch(8)], ids=str)
def test_each_epoch_of_grain_has_its_own_augmentation(pipeline):
    epochs = read(checked(pipeline, steps=None), augment=False).reshape(3, 24)
    np.testing.assert_array_equal(np.sort(epochs), np.sort(first(NOISY.repeat()).reshape(3, 24)))


def reusing_its_array():
    array = np.zeros(())
    for number in itertools.count():
        array[...] = number
        yield array


ORDERED = {
    "repeat": (NOISY.repeat(), NOISY.repeat()),
    "mix": (MIX, MIX),
    "batched mix": (MIX.to_iter_dataset().batch(3), MIX),
    "filter": (SOME, SOME.repeat()),
    "endless filter": (SOME.repeat().to_iter_dataset().batch(4), SOME.repeat()),
    "map of batches": (NOISY.batch(5).map(np.negative), NOISY.map(np.negative).repeat()),
    "own batch_fn": (NOISY.batch(5, batch_fn=np.negative), NOISY.map(np.negative).repeat()),
    "iter": (MIX.to_iter_dataset(FEW_AHEAD).map(np.negative), MIX.map(np.negative)),
    "generator": (reusing_its_array, range(72)),
    "ending": (lambda: iter(range(13)), list(range(13)) * 6),
    "seeking": (lambda start: range(start, 50), list(range(50)) * 2),
    "seeking beyond the end": (lambda start: range(start, 13), list(range(13)) * 6),
}


@pytest.mark.parametrize("name", ORDERED)
def test_ordered_data_come_as_they_are_iterated_from_any_step_and_on_any_host(name):
    source, oracle = ORDERED[name]
    task, expected = checked(source), first(oracle)
    second_host = read(task, 4, start_step=5, part=(slice(1, 2), slice(0, 4)))  # first, as after a resume
    np.testing.assert_array_equal(second_host, expected.reshape(9, 2, 4)[5:, 1].ravel())
    np.testing.assert_array_equal(read(task), expected)


@pytest.mark.parametrize("source", [lambda start: itertools.count(start), grain.MapDataset.range(2**31).repeat()])
def test_a_late_resume_reads_nothing_before_its_position(source):
    assert read(checked(source), 1, start_step=2**27).tolist() == list(range(2**30, 2**30 + BATCH))


def interleaved(*pipelines):
    return grain.experimental.InterleaveIterDataset(pipelines, cycle_length=2)


BATCHED = {
    "threads": grain.experimental.multithread_prefetch(NUMBERS.to_iter_dataset().batch(4), 2, 1),
    "interleave": interleaved(NUMBERS.batch(4), NUMBERS[::-1].batch(4)).map(np.negative),
    "rebatch": grain.experimental.RebatchIterDataset(NUMBERS.to_iter_dataset().batch(4), 6),
    "windows": NUMBERS.batch(3).batch(4),
}


@pytest.mark.parametrize("name", BATCHED)
def test_the_examples_are_those_of_grain_s_last_batches(name):
    expected = np.concatenate(list(BATCHED[name]))
    task = checked(BATCHED[name], BATCHED[name])
    np.testing.assert_array_equal(read(task, len(expected) // BATCH), expected)
    np.testing.assert_array_equal(task.eval_data.read(np.arange(len(expected)), None), expected)


WITH_PROCESSES = """
import grain
from tests.trainer.data.test_pipelines import task_on

def halved(number):
    return number / 2

def make_task():
    batches = grain.MapDataset.range(24).map(halved).to_iter_dataset().batch(4)
    return task_on(batches.mp_prefetch(grain.MultiprocessingOptions(num_workers=2)))
"""


@pytest.mark.slow
def test_grain_s_processes_run_the_functions_of_a_task_s_file(tmp_path):
    (tmp_path / "mine.py").write_text(WITH_PROCESSES)
    task = tasks.make_task(config_of(task=str(tmp_path / "mine.py")))
    expected = np.arange(24).reshape(3, 4, 2).transpose(0, 2, 1).ravel() / 2  # each process has every second example
    np.testing.assert_array_equal(read(task, 3), expected)


def test_a_filtered_pipeline_is_counted_for_epochs_and_evaluation():
    task = checked(SOME, SOME.to_iter_dataset().batch(4).map(np.negative), steps=None)
    assert len(task.train_data) == len(task.eval_data) == 19
    np.testing.assert_array_equal(task.eval_data.read(np.arange(19), None), -first(SOME))


def test_a_run_on_a_stream_resumes_to_the_same_bits(tmp_path):
    def noisy(example, rng):
        return example.pop("x") + (rng.random() if rng else 0.0)

    stream = lambda: ({"x": number} for number in range(29))
    task = task_on(stream, stream, preprocess=noisy)
    config = config_of(simulate="yes")
    whole, _ = trainer.train(config, tmp_path / "whole", task=task)
    with pytest.raises(trainer.Preempted):
        trainer.train(config, tmp_path / "cut", task=task, on_step=sigterm_at(5))
    with pytest.raises(ValueError, match="train_data:stream"):
        trainer.train(config, tmp_path / "cut", task=dataclasses.replace(task, train_data=lambda: [{"x": 1}]))
    resumed, rows = trainer.train(config, tmp_path / "cut", task=task)
    assert_same_bits(resumed, whole)
    assert trainer.export(tmp_path / "cut", tmp_path / "out", task=task).loss == pytest.approx(
        rows[-1]["eval/mean/loss"]
    )


@dataclasses.dataclass
class Flipping:
    labels: np.ndarray

    def __len__(self):
        return 24

    def __getitem__(self, place):
        return X[place, :: np.random.default_rng().choice([1, -1])], self.labels[place]


def test_a_source_that_augments_by_itself_is_identified_by_its_other_arrays(capsys):
    digests = [tasks.digests(checked(Flipping(labels))) for labels in (Y, Y, Y + 1)]
    assert digests[0] == digests[1] != digests[2]
    assert "differs each time it is read" in capsys.readouterr().out


def test_a_batched_read_is_used_unless_a_subclass_has_changed_the_single_one():
    sizes = []

    class Batched(collections.UserList):
        def __getitems__(self, places):
            sizes.append(len(places))
            return [self.data[place] for place in places]

    class Negated(Batched):
        def __getitem__(self, place):
            return -self.data[place]

    np.testing.assert_array_equal(read(checked(Batched(Y))), -read(checked(Negated(Y))))
    assert set(sizes) == {BATCH}


Pair = dataclasses.make_dataclass("Pair", ["x", "y"])


class Node(flax.struct.PyTreeNode):
    x: np.ndarray
    y: np.ndarray


@pytest.mark.parametrize("record", [Pair, Node, types.SimpleNamespace])
def test_records_keep_their_fields(record):
    for source in (record(x=X, y=Y), [record(x=x, y=y) for x, y in zip(X, Y, strict=True)]):
        batch = read(checked(source))
        assert_rows(batch.x, batch.y)


def library(name):
    return pytest.importorskip(name, reason="needs the extra `ecosystem`")


def hub_dataset(**columns):
    return library("datasets").Dataset.from_dict({"x": X.tolist(), "y": Y} | columns)


TABLES = {
    "arrow": lambda: pa.table({"x": X.tolist(), "y": Y}),
    "structured": lambda: np.array(list(zip(X, Y, strict=True)), [("x", "f4", 2), ("y", "i8")]),
    "pandas": lambda: library("pandas").DataFrame({"x": list(X), "y": Y}, index=Y[::-1]),
    "series": lambda: {"x": X, "y": library("pandas").Series(Y, index=Y[::-1])},
    "features": lambda: {"x": library("pandas").DataFrame(X), "y": Y},
    "polars": lambda: library("polars").DataFrame({"x": X.tolist(), "y": Y}),
    "hub": hub_dataset,
    "hub, reordered": lambda: hub_dataset(x=X[::-1].tolist(), y=Y[::-1]).select(Y[::-1].tolist()),
    "hub, some columns": lambda: hub_dataset(text=["a"] * 24).with_format("numpy", columns=["x", "y"]),
    "hub, transformed": lambda: hub_dataset(y=-Y).with_transform(lambda rows: rows | {"y": np.negative(rows["y"])}),
}


@pytest.mark.parametrize("name", TABLES)
def test_a_table_is_read_by_position(name):
    assert_rows(**read(checked(TABLES[name]())))
    assert_rows(**read(checked(TABLES[name](), preprocess=lambda example, rng: example)))


@pytest.mark.parametrize(("wrong", "message"), [([1.0], r"got float32\[1\]"), ([1.0, None], "must be numbers")])
def test_a_wrong_row_of_a_hub_data_set_is_named(wrong, message):
    split = as_split(hub_dataset(x=[*X.tolist()[:23], wrong]), "train_data")
    for places in ([23], [0, 23]):
        with pytest.raises(ValueError, match=f"'x' of example 23 .*{message}"):
            split.read(np.array(places), None)


def test_a_hub_stream_is_shuffled_anew_in_each_epoch():
    stream = hub_dataset().to_iterable_dataset(num_shards=2).shuffle(seed=0, buffer_size=8)
    expected = []
    for epoch in range(3):
        stream.set_epoch(epoch)
        expected += [example["y"] for example in stream]
    assert read(checked(stream, stream), 5, start_step=4)["y"].tolist() == expected[32:]


def test_data_of_torch():
    torch = library("torch")
    utilities = torch.utils.data
    dataset = utilities.TensorDataset(torch.tensor(X), torch.tensor(Y))
    for source in (dataset, utilities.Subset(dataset, range(24)), utilities.DataLoader(dataset, 5, shuffle=True)):
        assert_rows(*read(checked(source)))
    with pytest.raises(ValueError, match="own sampling or collation"):
        checked(utilities.DataLoader(dataset, 5, sampler=[0, 1]))

    class Counting(utilities.IterableDataset):
        def __iter__(self):
            return map(torch.tensor, itertools.count())

    assert read(checked(utilities.DataLoader(Counting(), 5))).tolist() == list(range(72))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"train_data": MIX, "steps": None}, "pass --steps=N"),
        ({"train_data": reusing_its_array, "steps": None}, "pass --steps=N"),
        ({"train_data": MIX, "on_nan": "rollback"}, "needs data that can be reshuffled"),
        ({"train_data": Y, "eval_data": MIX}, "`eval_data` must end"),
        ({"train_data": Y, "eval_data": reusing_its_array}, "`eval_data` must end within 100 examples"),
        ({"train_data": reusing_its_array()}, "pass the function that makes it"),
        ({"train_data": lambda: np.random.default_rng().permutation(99)}, "seed its shuffling"),
        ({"train_data": lambda start: range(99)}, "must go on with example `start`"),
        ({"train_data": lambda: []}, "at least one example"),
        ({"train_data": lambda: 1 / 0}, r"test_pipelines.py, line \d+: ZeroDivisionError"),
        ({"train_data": NOISY.batch(8).map(lambda x: x.reshape(2, 4))}, "keep the batch as their first axis"),
        ({"train_data": "data.csv"}, "got str: load the data"),
    ],
)
def test_what_cannot_be_read_is_refused_at_set_up(arguments, message, monkeypatch):
    monkeypatch.setattr(pipelines, "MAX_HELD_OUT", 100)
    with pytest.raises(ValueError, match=message):
        checked(**arguments)
