"""Too few examples for a run's batch are named at the start. The oracle of the advice is to follow it."""

import re

import pytest

from crossover_jax.trainer.settings import fitting
from tests.trainer.planning.test_fitting import ONE_DEVICE, unfitted

ADVICE = r"WARNING: [\d,]+ \w+ are too few for (\d+) ([\w ]+)s: .* (\d+) \2s? would do"


def cluster_of(num_devices):
    devices_per_host = min(num_devices, 8)
    return ONE_DEVICE._replace(num_hosts=num_devices // devices_per_host, devices_per_host=devices_per_host)


@pytest.mark.parametrize(
    ("key", "count", "part"), [(None, 512, "device"), ("num_workers", 64, "worker"), ("batch_size", 256, "batch row")]
)
@pytest.mark.finetuning
def test_images_name_what_makes_their_batch_large(key, count, part, capsys):
    def fitted_epochs(count):
        cluster = ONE_DEVICE if key else cluster_of(count)
        return fitting.fit_to_examples(
            unfitted(cluster, config="images", **({key: count} if key else {})), 300, cluster
        ).epochs

    assert fitted_epochs(count) > 30
    [(given, named, advised)] = re.findall(ADVICE, capsys.readouterr().out)
    assert (int(given), named) == (count, part)
    assert fitted_epochs(int(advised)) <= 30
    assert "WARNING" not in capsys.readouterr().out


@pytest.mark.finetuning
def test_epochs_of_the_users_and_a_single_device_get_no_warning(capsys):
    fitting.fit_to_examples(unfitted(cluster_of(512), config="images", epochs=100), 300, cluster_of(512))
    assert fitting.fit_to_examples(unfitted(ONE_DEVICE, config="images"), 10, ONE_DEVICE).epochs > 30
    assert "WARNING" not in capsys.readouterr().out
