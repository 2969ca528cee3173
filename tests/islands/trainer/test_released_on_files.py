"""Islands of versions 0.3 to 0.8 open whole, and go on. The trainer's own tests export and report them."""

import pathlib

import pytest

from crossover_jax import trainer
from crossover_jax.islands.trainer import outer_state
from crossover_jax.islands.trainer.record import island_record, mean_of
from tests.cases import slow_except
from tests.trainer.helpers import read_rows
from tests.trainer.test_released_on_files import (
    ON_A_MESH,
    RUN,
    RUNS,
    arrays_in,
    assert_exports_the_mean,
    check_leaves,
    newest_record,
    record,  # noqa: F401  # a fixture
    resume,
    unpacked,  # noqa: F401  # a fixture
)


@pytest.mark.parametrize("name", slow_except([name for name in RUNS if name not in ON_A_MESH], "0.6-island"))
def test_an_island_s_leaves_are_those_that_plain_orbax_reads_or_their_conversion(name, record):
    check_leaves(name, record, outer_state.stored_like)


@pytest.mark.slow
@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize(("name", "lacks_an_island"), [("0.3-island", False), ("0.6-island", True)])
def test_an_island_goes_on_to_its_end(name, lacks_an_island, record, capfd):
    before = read_rows(RUN)
    resume(name, record, exit_code=int(lacks_an_island))
    assert ("only 1 of the 2 islands have joined" in capfd.readouterr().err) == lacks_an_island
    assert read_rows(RUN)[: len(before)] == before
    assert newest_record().examples == 10 * record.run_config["batch_size"]
    assert (
        island_record(record).clock.items() <= island_record(newest_record()).clock.items()
    )  # its earlier life still counts


@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize(
    ("name", "small_weight"),
    [
        pytest.param("0.4-weighted-island", 2 * 128, marks=pytest.mark.slow),
        ("0.7-diloco-island", 128),
        pytest.param("0.8-diloco-island", 128, marks=pytest.mark.slow),
    ],
)
def test_weighted_islands_go_on_to_the_optimum_of_their_weighted_data(name, small_weight, record):
    before = read_rows(RUN)
    resume(name, record)
    assert read_rows(RUN)[: len(before)] == before
    assert island_record(record).clock.keys() < island_record(newest_record()).clock.keys()
    assert mean_of(newest_record()) == ["a", "b"]
    trainer.export("run", "again", trust_code=True)
    slope = arrays_in(pathlib.Path("again"))["params/slope"].sum()
    assert slope == pytest.approx((768 - small_weight) / (768 + small_weight), abs=0.1)  # 0 if the sites were equal


@pytest.mark.parametrize("name", ["0.6-island"])
def test_an_island_without_the_last_mean_is_exported_only_by_its_step(name, record):
    with pytest.raises(ValueError, match=f"missed the end of its run.*--step={record.step} "):
        trainer.export("run", "again")
    assert_exports_the_mean(record)
    assert "The own model of one island" in pathlib.Path("again/README.md").read_text()
