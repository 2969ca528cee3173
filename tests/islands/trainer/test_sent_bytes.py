"""Islands report the bytes that they send."""

import pytest

from tests.trainer.core.test_sent_bytes import launched


@pytest.mark.slow
def test_the_kernel_counts_what_islands_report(tmp_path):
    rows, counted = launched(tmp_path, {"crossover.wire": "int4", "relative": True}, "--islands=4")
    assert sum(row["sent_bytes/total"] for row in rows) == pytest.approx(counted, rel=0.1)
