"""The report of `doctor --report` has the measurements, and nothing that names a user's hosts or files."""

import pytest

from crossover_jax.commands.checks import public_report, step_times
from crossover_jax.commands.checks.checkup import Checkup
from tests.commands.test_doctor import GOOD
from tests.commands.test_doctor_overlap import make_times


def test_it_has_the_measurements_but_no_host_address_or_path(tmp_path):
    def fail():
        raise OSError("secret-host at 10.1.2.3 cannot read /home/secret")

    with Checkup(600, None, markdown=tmp_path / "doctor.md") as checkup:
        checkup.report |= GOOD | step_times.summarize(make_times(4, 12, 8, 5), 4, has_link=True)
        checkup.report["hosts"] = ["secret-host", "secret-host", "10.1.2.3"]
        checkup.report["versions"] = {
            "jax": "0.12.1",
            "NVIDIA driver": "cannot reach secret-host",
            "runtime": "PJRT C API built in /build/secret",
            "XLA_FLAGS": "--xla_dump_to=/home/my secret --xla_gpu_autotune_level=0",
            "LIBTPU_INIT_ARGS": "--megascale_coordinator_address=10.1.2.3:8080 --host secret-host",
        }
        checkup.run("save and resume", fail)
        checkup.finish()
    text = (tmp_path / "doctor.md").read_text()
    assert "secret" not in text
    assert "10.1" not in text
    kept = ["0.12.1", "--xla_gpu_autotune_level=0", "FAILED | OSError", "4 workers on 2 host(s)", "8 Gbit/s", "75 %"]
    assert [part for part in kept if part not in text] == []


@pytest.mark.parametrize("value", ["10.1.2.3", "[::1]:80", "node7", "C:\\Users\\me", "--a=gs://b", "--a=b.example"])
def test_of_the_environment_it_keeps_no_name(value):
    assert public_report._censor("XLA_FLAGS", value).removeprefix("--a=") == public_report.LEFT_OUT
