"""A task with a hidden matrix, and runs of it whose states are made up instead of trained."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

import crossover_jax as cj
from crossover_jax.trainer import Resume, Task, checkpoints, load_config, tasks
from crossover_jax.trainer.checkpoints.facts import model_facts
from crossover_jax.trainer.checkpoints.resume import first_or_restored
from crossover_jax.trainer.configs.config import given_values
from crossover_jax.trainer.core.program import build_program, place_workers
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.learning_rate import automatic_muon_keys, choose_learning_rate
from crossover_jax.trainer.settings.stored import read_stored_settings
from crossover_jax.trainer.tasks.variables import by_name
from tests.trainer.settings.resolving import resolve_for_hosts

STEP = 7
WIDTH = 16


def make_task():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(4608, WIDTH)).astype(np.float32)
    y = (np.tanh(x @ rng.normal(size=(WIDTH, WIDTH)) / 2) + 0.3 * rng.normal(size=x.shape)).astype(np.float32)

    def init(key):
        return dict(zip(("first", "hidden", "last"), jax.random.normal(key, (3, WIDTH, WIDTH)) / 4, strict=True))

    def loss(variables, batch, **_):
        params = variables.params
        prediction = jnp.tanh(jnp.tanh(batch[0] @ params["first"]) @ params["hidden"]) @ params["last"]
        return jnp.square(prediction - batch[1]).mean(-1)

    return Task(init=init, loss=loss, train_data=(x[:4096], y[:4096]), eval_data=(x[4096:], y[4096:]))


def make_config(keys):
    sizes = {"num_workers": 4, "batch_size": 48, "eval_batch_size": 48, "steps": 100, "inner.fsdp": 1}
    return load_config(task=f"{__file__}:make_task", **sizes | keys)


@functools.cache
def prepare_task():
    return tasks.make_task(resolve_for_hosts(make_config({})))


class MadeUpRun(NamedTuple):
    config: Any
    program: Any
    workers: Any
    state: Any = None


def set_up(keys, record=None, allow=()):
    config = make_config(keys)
    config = resolve_for_hosts(
        config, hosts=config.num_workers, recorded=read_stored_settings(record, may_change=allow)
    )
    config = choose_learning_rate(config, prepare_task())
    workers = place_workers(config, jax.devices()[: config.num_workers * config.inner.fsdp])
    return MadeUpRun(config, build_program(config, prepare_task(), workers, config.steps), workers)


def store(workdir, keys):
    """Save random values, which differ between the workers, as the checkpoint of `STEP`."""
    run = set_up(keys)
    rng = np.random.default_rng(0)

    def draw(like):
        values = rng.uniform(1, 2, like.shape) if jnp.issubdtype(like.dtype, jnp.floating) else STEP
        return jax.device_put(np.full(like.shape, values, like.dtype), like.sharding)

    state = jax.tree.map(draw, cj.abstract_copies(run.program.shapes, run.workers, specs=run.program.specs))
    record = {"config": as_json(run.config) | {"data": ""}, "given_values": given_values(run.config), "provenance": {}}
    record |= {"num_workers": run.config.num_workers, "rollbacks": 0, "log": None}
    saver = checkpoints.Checkpoints(workdir, keep=1)
    saver.save(STEP, state, record | {"model": model_facts(prepare_task(), run.program.algorithm)})
    saver.end()
    saver.close()
    return run._replace(state=state)


def resume(workdir, keys, allow=("algorithm",)):
    run = set_up(keys, checkpoints.load_record(workdir, STEP), allow)
    options = Resume("overlap", [*allow, *automatic_muon_keys(run.config)])
    start = first_or_restored(workdir, run.config, run.program, run.workers, {"data": ""}, options)
    assert start.step == STEP
    expected = cj.abstract_copies(run.program.shapes, run.workers, specs=run.program.specs)
    assert jax.tree.structure(start.state) == jax.tree.structure(expected)
    for leaf, like in zip(jax.tree.leaves(start.state), jax.tree.leaves(expected), strict=True):
        assert (leaf.shape, leaf.dtype) == (like.shape, like.dtype)
        assert leaf.sharding.is_equivalent_to(like.sharding, leaf.ndim)
    return run._replace(state=start.state)


def find_leaves(state, *fields):
    """Return the leaves below any of these fields, outside of an outer optimizer."""
    leaves = {name: leaf for name, leaf in by_name(state).items() if "/outer/" not in name}
    return [np.asarray(leaf) for name, leaf in leaves.items() if set(name.split("/")) & set(fields)]


def assert_begins_from_mean(new, old, fields=("params", "mu", "nu", "trace", "count")):
    for found, stored in zip(find_leaves(new, *fields), find_leaves(old, *fields), strict=True):
        np.testing.assert_allclose(found[0], stored.mean(0), rtol=1e-5)
    for name, leaf in jax.device_get(by_name(new)).items():
        assert (leaf == leaf[0]).all(), name
        if name.startswith(("algorithm/slow/", "algorithm/reference/")):
            np.testing.assert_array_equal(leaf, new.params[name.rpartition("/")[2]].astype(leaf.dtype))
        if "/outer/" in name or "/last_update/" in name or "/codes/" in name:
            assert not leaf.any(), name
