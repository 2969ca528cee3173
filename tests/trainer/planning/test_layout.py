"""The layouts and the advice for real sizes, from shapes alone, against bytes counted by hand."""

import pytest

from crossover_jax.trainer.hardware.cluster import gpu_cluster
from crossover_jax.trainer.hardware.gpus import parse_topology
from crossover_jax.trainer.settings.loading import load_config
from crossover_jax.trainer.settings.sizes import fill_sizes

WEIGHTS_8B = 8_030_261_248  # as published for Llama 3.1


def cluster_for(case):
    return gpu_cluster(parse_topology(case.topology))


def layout(config):
    return config.num_workers, config.inner.fsdp, config.micro_batches


@pytest.mark.finetuning
def test_a_suggested_batch_grows_until_the_devices_divide_it():
    sizes = lambda config: (config.batch_size, config.eval_batch_size)
    assert sizes(fill_sizes(load_config("images"), num_hosts=2, devices_per_host=8)) == (32, 32)
    assert sizes(fill_sizes(load_config("images"), num_hosts=12, devices_per_host=4)) == (96, 48)
    assert sizes(fill_sizes(load_config("images", batch_size=32), num_hosts=12, devices_per_host=4)) == (32, 48)


@pytest.mark.parametrize("text", ["", "h100:", "h100:0x8", "h100:1x2x4", "h100:-1", "h100:1x٨", "b300:1x8", "8xh100"])
def test_a_wrong_topology_is_refused(text):
    with pytest.raises(ValueError, match=r"^--topology must"):
        parse_topology(text)
