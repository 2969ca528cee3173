"""Compressed files of text."""

import pytest

from crossover_jax.finetuning.data.documents import sources
from tests.trainer.files.test_encodings import (
    FRAME,
)


def test_a_zstd_file_with_a_long_window_gets_the_command_that_unpacks_it(tmp_path):
    def read(window):
        (tmp_path / "a.zst").write_bytes(bytes.fromhex(FRAME.format(8 * (window - 10))))
        return b"".join(sources.read_bytes(tmp_path / "a.zst", lambda _: None))

    assert read(27) == b"hello\n"
    for window in (28, 31):
        with pytest.raises(ValueError, match="`zstd -d --long=31`"):
            read(window)
