"""`plan`'s flags, its call and `--link` give one exchange, which sends the bytes that `plan` has timed."""

import contextlib
import dataclasses
import io
import math
import re
from functools import partial
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

import crossover_jax as cj
from crossover_jax.__main__ import main
from crossover_jax._base import marks
from crossover_jax._base.axes import set_temporarily
from crossover_jax._jaxpr.reading import bodies, equations, named_axes, open_jaxpr
from crossover_jax.costs import plan
from crossover_jax.costs.exact_means import assume_shapes
from crossover_jax.trainer import tasks
from crossover_jax.trainer.core.algorithms import make_algorithm
from crossover_jax.trainer.core.exchange_bytes import bytes_by_step, trace_update
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.settings import link
from crossover_jax.trainer.task import Variables, by_name
from tests.trainer import line
from tests.trainer.settings.resolving import ONE_DEVICE, parse_command, settle

ROLES = {"w": cj.Role("matrix", (1,), (2,))}


def make_task(shape, is_pretrained):
    pretrained = Variables({"w": jax.ShapeDtypeStruct(shape, jnp.bfloat16)}) if is_pretrained else None
    init = lambda key: {"w": jnp.zeros(shape)}
    return dataclasses.replace(line.make_task(), init=init, pretrained=pretrained, roles=ROLES)


def resolved(task, workers, *flags):
    """Return the plan that `train` makes for `task`, with a device for each worker."""
    config = parse_command(f"--task={line.__file__}", "--steps=1000000", f"--num_workers={workers}", *flags)
    with mock.patch.object(tasks, "make_task", return_value=task):
        return settle(config, ONE_DEVICE._replace(devices_per_host=workers), jax.devices()[:workers]).config


def build(config, task, params):
    return make_algorithm(config, make_optimizer(config, num_steps=10, roles=ROLES), params, task=task)


def list_messages(algorithm, params, workers):
    """Return each collective of a step, with the shapes and dtypes that it sends, and its peers.

    Single numbers are left out: `with_crossover` averages one to damp momentum, which the trainer does not do.
    """
    traced = equations(trace_update(algorithm, params, workers))
    collectives = [
        each for each in traced if named_axes(each) and any(x.aval.shape for x in each.invars) and not bodies(each)
    ]
    return [
        (each.primitive.name, [(x.aval.shape, x.aval.dtype) for x in each.invars], each.params.get("perm"))
        for each in collectives
        if each.primitive.name != "pvary"
    ]


def count_references(algorithm, params):
    paths = jax.tree.leaves_with_path(jax.eval_shape(algorithm.init, params))
    return sum("reference" in jax.tree_util.keystr(path) for path, _ in paths)


@settings(max_examples=10, phases=[Phase.explicit, Phase.generate])  # shrinking would take minutes
@given(
    layers=st.sampled_from([16, 21, 35, 50]),
    workers=st.sampled_from([8, 2, 5, 12, 32]),
    models_per_step=st.sampled_from([1.0, 0.004, 0.03, 0.1, 0.3, 0.5, 2.5, 7.5, 12.0, 50.0]),
    latency=st.sampled_from([5e-5, 0.03]),
    optimizer=st.sampled_from(plan.OPTIMIZERS),
    is_pretrained=st.booleans(),
    overlap=st.booleans(),
)
@example(16, 32, 0.4, 5e-5, "sgd", False, True)  # its flags once sent to three peers
@example(16, 8, 1.0, 5e-5, "adamw", True, True)  # fine-tuning once had no low-rank mean in the plan alone
@example(16, 4, 6.0, 5e-5, "sgd", True, False)  # blocking, without a low-rank mean
@example(16, 12, 1.0, 0.03, "adamw", False, True)  # pure gossip of three peers
@example(21, 32, 0.1, 0.03, "sgd", False, True)  # a pure stream, for which only --link sent deltas
@example(16, 8, 0.1, 5e-5, "adamw", True, False)  # a stream
@example(16, 8, 0.001, 5e-5, "adamw", True, True)  # outer steps
@example(16, 8, 0.004, 5e-5, "muon", False, True)  # DiLoCo
def test_flags_call_and_link_send_the_same_messages_and_the_predicted_bytes(
    layers, workers, models_per_step, latency, optimizer, is_pretrained, overlap
):
    width = math.ceil(2.5**3 * layers)
    shape, num_params = (layers, width, width), layers * width**2
    assert assume_shapes(num_params) == [shape]  # the command knows only the number
    params, task = {"w": jax.ShapeDtypeStruct(shape, jnp.float32)}, make_task(shape, is_pretrained)
    gigabits = round(32e-9 * num_params * models_per_step, 6)
    words = [f"--params={num_params}", f"--workers={workers}", "--compute-ms=1000", f"--link={gigabits:f}gbit"]
    words += [f"--link-us={1e6 * latency}", f"--optimizer={optimizer}"]
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        assert main(["plan", *words, *["--fine-tune"] * is_pretrained, *["--after"] * (not overlap)]) == 0
    ((call, size, unit),) = re.findall(r"^Take +(.*): .* and (\S+) (\w+) a step", printed.getvalue(), re.MULTILINE)
    (flags,) = re.findall(r"^Flags (.*)", printed.getvalue(), re.MULTILINE)

    common = task, workers, f"--optimizer={optimizer}", *["--momentum=0"] * (optimizer == "sgd")
    by_flags = resolved(*common, *flags.split())
    with (
        mock.patch.multiple(link, measure=lambda *_: (num_params, 1.0), _find_platform=lambda _: "gpu"),
        mock.patch.object(plan, "LATENCY", latency),
    ):
        by_link = resolved(*common, f"--link={gigabits:f}gbit", *["--config.overlap=False"] * (not overlap))
    algorithm = build(by_flags, task, params)
    of_flags, of_link = (trace_update(each, params, workers) for each in (algorithm, build(by_link, task, params)))
    assert len({re.sub(r"0x\w+", "", str(open_jaxpr(each))) for each in (of_flags, of_link)}) == 1
    assert by_link.allreduce.overlap == by_flags.allreduce.overlap

    # Between outer steps nothing is sent, and a stream of DiLoCo takes a few steps to begin.
    every = int(found[1]) if (found := re.search(r"every=(\d+)", call)) else 1
    sent = bytes_by_step(algorithm, params, workers, 2 * every)[every:].mean()
    assert sent == pytest.approx(float(size) * {"B": 1, "MB": 1e6, "GB": 1e9}[unit], rel=0.02)

    names = vars(cj) | {"lr": 0.1, "opt": make_optimizer(by_flags, num_steps=10, roles=ROLES)}
    stacked = {"w": optax.contrib.MuonDimensionNumbers(1, 2)}  # as optax's Muon needs for a stack of matrices
    names["crossover_muon"] = partial(cj.crossover_muon, muon_weight_dimension_numbers=stacked)
    with set_temporarily(marks.ARE_NEEDED, False):  # they guard users' loops, and the trainer has none
        called = eval(call, names)
        if not isinstance(called, cj.Algorithm):
            tx = called
            called = cj.Algorithm(
                tx.init, lambda grads, state, params, step: tx.update(grads, state, params, step=step)
            )
        assert list_messages(called, params, workers) == list_messages(algorithm, params, workers)
    assert count_references(called, params) == count_references(algorithm, params)


@pytest.mark.parametrize("flags", ["", "--config.mean_rank=0", "--config.crossover_overlap.stream=4"])
def test_turning_overlap_off_changes_no_other_setting_and_no_bytes(flags):
    shape = (16, 250, 250)
    params, task = {"w": jax.ShapeDtypeStruct(shape, jnp.float32)}, make_task(shape, is_pretrained=True)
    words = "--algorithm=crossover_overlap", "--optimizer=adamw", *flags.split()
    on, off = (resolved(task, 16, *words, f"--config.overlap={x}") for x in (True, False))
    assert [key for key in on if on[key] != off[key]] == ["overlap"]
    overlapped, blocking = build(on, task, params), build(off, task, params)
    sent = [bytes_by_step(each, params, 16, 4).mean() for each in (overlapped, blocking)]
    np.testing.assert_allclose(*sent, rtol=0.02)
    names = [list(by_name(jax.eval_shape(each.init, params))) for each in (overlapped, blocking)]
    is_pure = on.mean_rank == 0
    message = "optimizer/last_update/w" if is_pure else "codes/w"
    assert [message in each for each in names] == [True, False]
    assert count_references(overlapped, params) == count_references(blocking, params) == is_pure
