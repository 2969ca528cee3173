"""No file of a stranger's folder or data set runs while it is read."""

import io
import os

import pytest
from PIL import Image

from crossover_jax.finetuning.data import images, named
from crossover_jax.finetuning.data.documents import parallel
from crossover_jax.trainer import user_code
from crossover_jax.trainer.data import augment, builders
from tests.finetuning.images.test_prepared import prepare
from tests.trainer.run.test_foreign_code import (
    check_child_process,
    plant,  # noqa: F401  # a fixture
)


def test_no_tokenizing_process_imports_from_a_project_or_the_current_folder(plant, monkeypatch):
    check_child_process(lambda: parallel._Process("encoder"), plant, monkeypatch)


def test_a_data_set_names_no_module(plant, tmp_path):
    folder = prepare(tmp_path, {"train": 3})
    for file in folder.glob("*.json"):
        file.write_text(file.read_text().replace("tensorflow_datasets.core.features.image_feature.", "theirs."))
    plant("theirs.py")
    user_code.add_to_path(os.getcwd())  # as for the user's own config file
    for start in (
        lambda: images.load(folder, None, held_out=0.25),
        lambda: builders.find("pets", tmp_path),
        lambda: builders.convert.convert("pets", tmp_path, tmp_path / "new"),
    ):
        with pytest.raises(ValueError, match=r"features of TFDS itself, got theirs\.Image"):
            start()


def test_an_image_is_no_program_for_ghostscript(monkeypatch):
    Image.new("RGB", (8, 8)).save(file := io.BytesIO(), "EPS")
    monkeypatch.setattr("PIL.EpsImagePlugin.Ghostscript", lambda *_, **__: pytest.fail("it would run"))

    class Records(list):
        name_of = str

        def read(self, _):
            return io.BytesIO(file.getvalue()), 0

    with pytest.raises(ValueError, match="must be a labelled image"):
        named._decode_records(Records([0]), (8, 8, 3))
    with pytest.raises(OSError, match="cannot identify"):
        augment.central_crop(file.getvalue(), size=(4, 4))
