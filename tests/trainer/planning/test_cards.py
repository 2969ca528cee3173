"""The trainer's step as real cards get it, for every pair of layout, algorithm, optimizer and kind of model.

It is lowered for H100s and for TPUs. A share is compiled for H100s at a real size, to check our estimate of memory.
"""

import itertools
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from crossover_jax import trainer
from crossover_jax._jaxpr.convolutions import is_convolution
from crossover_jax._jaxpr.reading import equations
from crossover_jax.trainer.core import algorithms, optimizers
from crossover_jax.trainer.hardware.cluster import summarize_devices
from crossover_jax.trainer.planning.programs import AbstractRun
from tests.gpus import gpu_devices
from tests.trainer.settings.resolving import settle


class Layout(NamedTuple):
    num_hosts: int
    devices_per_host: int
    keys: dict


PLATFORMS = {"cuda": "__cudnn$fmhaScaleBiasSoftmaxBackward", "tpu": "splash_mha_dkv"}  # with their attention kernels
LAYOUTS = {
    "single": Layout(1, 1, {"num_workers": 1}),
    "simulated": Layout(1, 1, {"num_workers": 4}),
    "shared": Layout(1, 2, {"num_workers": 4}),
    "mesh": Layout(4, 1, {"num_workers": 4}),
    "period": Layout(4, 1, {"num_workers": 4, "period": 20, "micro_batches": 2}),
    "data": Layout(4, 2, {"num_workers": 4, "inner.fsdp": 1}),
    "fsdp": Layout(4, 2, {"num_workers": 4, "inner.fsdp": 2}),
    "tensor": Layout(4, 4, {"num_workers": 4, "inner.fsdp": 2, "inner.tensor": 2}),
}
ALGORITHMS = {name: {"algorithm": name} for name in algorithms.ALGORITHMS} | {
    "overlapped": {"algorithm": "crossover", "relative": True, "crossover.during": True, "crossover.wire": "int4"},
    "streamed": {"algorithm": "diloco", "diloco.stream": True},
    "isotropic": {"algorithm": "diloco", "diloco.isotropic": True},
}
OPTIMIZERS = [*optimizers.OPTIMIZERS, "optax:lion"]
SMALL = {"num_hidden_layers": 2, "hidden_size": 128, "intermediate_size": 256, "vocab_size": 512}
HEADS = {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 64}  # which both fused kernels take
WINDOWS = {"model_type": "gemma3_text", "sliding_window": 32, "layer_types": ["sliding_attention", "full_attention"]}


def users_task():
    def init(key):
        return {"table": jax.random.normal(key, (256, 128)), "hidden": jnp.eye(128), "head": jnp.ones((128, 2))}

    def loss(variables, batch, key, train):
        weights = variables.params
        return jnp.square(jnp.tanh(weights["table"][batch["id"]] @ weights["hidden"]) @ weights["head"]).mean(1)

    specs = trainer.Variables({"table": P("tensor", "fsdp"), "hidden": P("fsdp", "tensor"), "head": P()})
    examples = {"id": np.arange(256, dtype=np.int32)}
    return trainer.Task(init=init, loss=loss, train_data=examples, eval_data=examples, specs=specs)


def is_allowed(layout, algorithm, optimizer, model):
    """Whether the trainer takes these together. It refuses the others by name."""
    if (layout == "tensor" and model in ("mlp", "resnet")) or (layout, algorithm) == ("single", "noloco"):
        return False
    if algorithm == "allreduce":
        return optimizers.optimizer_for_allreduce(optimizer) == optimizer
    return algorithm != "des_loc" or "adamw" in optimizer


def pairs(case):
    return set(itertools.combinations(enumerate(case), 2))


def planned_run(config, devices, cluster):
    """As `preflight` makes it."""
    config, task, _ = settle(config, cluster, None)
    return AbstractRun(config, task, devices, num_steps=1000)


@pytest.mark.gpus
def test_one_gpu_that_simulates_workers_gets_no_convolutions_for_cpus():
    config = trainer.load_config(model="resnet8", num_workers=2, batch_size=8, micro_batches=2, algorithm="alone")
    devices = gpu_devices("h100")
    program = planned_run(config, devices, summarize_devices(devices, None)).trace_step().jaxpr
    # On a CPU all of them are transposed to one order, also those of gradients.
    assert len({equation.params["dimension_numbers"] for equation in filter(is_convolution, equations(program))}) > 1


slow = partial(pytest.param, marks=pytest.mark.slow)
