"""Programs written against released versions keep working, and what they pickled loads.

The versions are 0.1 (90c2415), 0.2 (3aa14ce), 0.3 (5d6172e), 0.4 (9c21214), 0.5 (b77b073), 0.6 (334a983),
0.7 (e4d6ffea), 0.8 (37acfec0), 0.9 (20252a97), 0.10 (8d136e6b), 0.11 (0aa7be51) and 0.12.
`released/surface_*.txt` list what each version offered, read from its package by `inspect`; `...` stands for a default
that is no literal. The other files there are the programs of its pages, unchanged. None of them is ever edited.
"""

import functools
import importlib
import inspect
import json
import pathlib
import pickle
import re
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax import topology
from tests.released import pickles

pytestmark = pytest.mark.filterwarnings("ignore:.*version 0.1:DeprecationWarning")

RELEASED = pathlib.Path(__file__).parent / "released"
VERSIONS = ["0.1", "0.2", "0.3", "0.4", "0.5", "0.6", "0.7", "0.8", "0.9", "0.10", "0.11", "0.12"]
WORKERS = 4
SGD = optax.sgd(0.1, momentum=0.9)
POOL, TABLE, CUT = topology.latin(WORKERS, 3), topology.shuffle(3, 3), cj.by_size(3)
PULL = topology.pull(WORKERS, 3, seed=1).transpose()
X = np.random.default_rng(0).normal(size=(WORKERS, 12)).astype(np.float32)


def surface(version):
    """The names of `import *`, and lines `module:name(parameters)`."""
    star, *entries = (RELEASED / f"surface_{version}.txt").read_text().splitlines()
    return star.partition(": ")[2].split(), entries


def resolve(path):
    module, _, name = path.partition(":")
    return functools.reduce(getattr, name.split("."), importlib.import_module(module))


def takes_every_call(today, old):
    """Whether today's signature has the old parameters in their places, with their defaults, and needs no others."""
    positional = [p for p in today.parameters.values() if p.kind == p.POSITIONAL_OR_KEYWORD]
    for position, parameter in enumerate(old.parameters.values()):
        kept = today.parameters.get(parameter.name)
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            if not any(other.kind == parameter.kind for other in today.parameters.values()):
                return False
            continue
        if kept is None or not has_default_of(kept, parameter):
            return False
        if parameter.kind == parameter.POSITIONAL_OR_KEYWORD and positional[position : position + 1] != [kept]:
            return False
    added = [new for new in today.parameters.values() if new.name not in old.parameters]
    return all(new.default is not new.empty or new.kind in (new.VAR_POSITIONAL, new.VAR_KEYWORD) for new in added)


def has_default_of(kept, old):
    if old.default is old.empty:
        return True
    if old.default is ...:
        return kept.default is not kept.empty
    return kept.default == old.default or (old.default, kept.default) == ("worker", None)  # the workers' axis


def call_with_every_parameter(function, name, old):
    """Call it with as many arguments as possible by position, with all by name, and with the required ones only."""
    mesh = cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS])
    takes_workers = name in ("per_worker", "copies", "abstract_copies", "local_part", "from_local")
    values = {
        "optimizer": SGD,
        "num_workers": WORKERS,
        "pool": POOL,
        "table": TABLE,
        "cut": CUT,
        "axis": "worker",
        "mix": cj.average(),
        "k": 2,
        "renew": 2,
        "step": jnp.sin,
        "function": lambda arrays, pieces: arrays,
        "tree": jnp.asarray(X),
        "tree_or_function": X,
        "batch": X,
        "shape": X.shape,
        "where": mesh if takes_workers else None,
        "specs": None,
        "wire": None,
    }
    parameters = [p for p in old.parameters.values() if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    if "of_crossover" in old.parameters:  # it stood for all keywords of `crossover`
        parameters += [p for p in inspect.signature(cj.crossover).parameters.values() if p.kind == p.KEYWORD_ONLY]
    given = {p.name: values[p.name] if p.default is p.empty else p.default for p in parameters}
    bound = old.bind(**given)
    required = {p.name: given[p.name] for p in parameters if p.default is p.empty}
    for args, kwargs in ((bound.args, bound.kwargs), ((), given), ((), required)):
        if name == "map_packed":  # it needs the axis of the workers
            jax.vmap(lambda: function(*args, **kwargs), axis_name="worker", axis_size=WORKERS)()
        else:
            function(*args, **kwargs)


def check_entry(entry):
    path, bracket, parameters = entry.partition("(")
    found = resolve(path)
    if bracket:
        old = inspect.signature(eval(f"lambda {parameters[:-1]}: None"))
        if not takes_every_call(inspect.signature(found), old):
            call_with_every_parameter(found, path.partition(":")[2], old)


@pytest.mark.parametrize("version", VERSIONS)
def test_every_released_name_is_there_and_takes_its_parameters(version):
    broken = {}
    for entry in surface(version)[1]:
        try:
            check_entry(entry)
        except Exception as error:
            broken[entry] = repr(error)
    assert broken == {}


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("version", VERSIONS)
def test_a_star_import_gives_what_it_gave_without_a_warning(version):
    names = {}
    exec("from crossover_jax import *", names)
    assert set(surface(version)[0]) <= set(names)
    assert names["latin"] is topology.latin
    assert names["lars"] is resolve("crossover_jax.lars:lars")


def test_all_of_it_needs_the_core_dependencies_only():
    modules = sorted({entry.partition(":")[0] for version in VERSIONS for entry in surface(version)[1]})
    code = f"""
import sys
sys.modules.update(dict.fromkeys(["flax", "ml_collections", "grain", "orbax", "cryptography", "matplotlib"]))
from crossover_jax import *
import {", ".join(modules)}
from crossover_jax.plan import fit
from crossover_jax.compiled import operations
print([name for name in sys.modules if name.startswith(("crossover_jax.trainer", "experiments"))])
"""
    done = subprocess.run([sys.executable, "-c", code], cwd=RELEASED.parents[1], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "[]\n"), done.stderr


@pytest.mark.parametrize(
    "line",
    [
        "cj.check_counters",
        "from crossover_jax import latin",
        "from crossover_jax.workers import copies",
        "cj.every(2, cj.average(), 'worker')",
        "topology.base(4, max_degree=2)",
        "cj.crossover_sgd(SGD, 4, where=None)",
    ],
)
def test_an_old_spelling_warns_at_the_users_line(line):
    with pytest.warns(DeprecationWarning, match="version 0.1") as caught:
        exec(compile(line, "program.py", "exec"), dict(globals()))
    assert {warning.filename for warning in caught} == {"program.py"}


def test_the_documented_modules_and_their_names_import_without_a_warning():
    """In a new process, since a module warns only when it is first imported."""
    pytest.importorskip("flax")  # the trainer's modules are among them
    offered = json.loads((RELEASED / "trainer_0.12.json").read_text())
    paths = {entry.partition("(")[0] for entry in [*surface("0.12")[1], *offered["names"]]}
    names = sorted(path.split(":") for path in paths if "." not in path.partition(":")[2])
    lines = [f"import {module}" for module in offered["documented_modules"]]
    lines += [f"from {module} import {name}" for module, name in names]
    lines += ["from crossover_jax import gpus, plan", "crossover_jax.gpus.OPTIONS, crossover_jax.plan.recommend"]
    code = f"""
import warnings
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always")
    {"; ".join(lines)}
print([str(x.message) for x in caught if x.filename == "<string>" or "crossover_jax" in str(x.message)])
"""
    done = subprocess.run([sys.executable, "-c", code], cwd=RELEASED.parents[1], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "[]\n"), done.stderr


def test_every_release_has_left_its_names_and_a_run():
    changelog = (RELEASED.parents[1] / "CHANGELOG.md").read_text()
    assert set(re.findall(r"^## (\d+\.\d+)", changelog, re.MULTILINE)) == set(VERSIONS)
    assert {path.name.partition("-")[0] for path in RELEASED.glob("*.tar.xz")} == set(VERSIONS)


def test_a_name_that_never_existed_is_an_error():
    with pytest.raises(AttributeError, match=r"module 'crossover_jax\.workers' has no attribute 'copy'"):
        resolve("crossover_jax.workers:copy")


# Pickles name their classes by the module in which these were

PICKLED = VERSIONS[VERSIONS.index("0.5") :]
PICKLED_SINCE = {
    "diloco": "0.6",
    "gossip_lars": "0.6",
    "diloco_stream": "0.7",
    "muon": "0.7",
    "overlap": "0.9",
    "sketch": "0.10",
    "crossover_adamw": "0.11",
    "with_crossover": "0.11",
}


def is_pickled(name, version):
    return PICKLED.index(version) >= PICKLED.index(PICKLED_SINCE.get(name, "0.5"))


@pytest.fixture(scope="module", params=PICKLED)
def pickled(request):
    return pickle.loads((RELEASED / f"{request.param}.pickle").read_bytes()) | {"version": request.param}


@pytest.mark.parametrize(
    ("pickled", "name"),
    [(version, name) for version in PICKLED for name in pickles.ALGORITHMS if is_pickled(name, version)],
    indirect=["pickled"],
)
def test_a_pickled_state_trains_on_as_in_that_version(name, pickled):
    at_step_3, at_step_6 = pickled["states"][name]
    algorithm = pickles.ALGORITHMS[name]()
    if (name, pickled["version"]) == ("crossover_adamw", "0.11"):  # today's better default goes on from the same state
        improved = pickles.train(algorithm, range(3, 6), at_step_3)
        jax.tree.map(functools.partial(np.testing.assert_allclose, atol=0.05), improved[0], at_step_6[0])
        algorithm = pickles.from_optax(cj.crossover_adamw(0.1, rank=0))
    continued = pickles.train(algorithm, range(3, 6), at_step_3)
    jax.tree.map(functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6), continued, at_step_6)


@pytest.mark.parametrize(("pickled", "name"), [("0.9", "gossip_adamw"), ("0.9", "overlap")], indirect=["pickled"])
def test_orbax_restores_a_released_state_into_a_new_one(name, pickled, tmp_path):
    checkpointer = pytest.importorskip("orbax.checkpoint").StandardCheckpointer()
    at_step_3, at_step_6 = pickled["states"][name]
    algorithm = pickles.ALGORITHMS[name]()
    with checkpointer:
        checkpointer.save(tmp_path / "state", at_step_3)
        checkpointer.wait_until_finished()
        restored = checkpointer.restore(tmp_path / "state", pickles.train(algorithm, []))
    continued = pickles.train(algorithm, range(3, 6), restored)
    jax.tree.map(functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6), continued, at_step_6)


def test_pickled_records_are_today_s(pickled):
    for name, expected in pickles.records().items():
        record = pickled["records"][name]
        assert type(record) is type(expected), name
        if name == "function":
            assert record is expected
        elif name == "pool":
            np.testing.assert_array_equal(record.matrix(1), expected.matrix(1))
        elif name == "contraction":
            assert record == pytest.approx(expected)
        else:
            np.testing.assert_equal(record, expected, name)


# Old spellings give the values of today's


def is_a(name):
    return name == "a"


def program(algorithm, axis="worker"):
    """The traced step of all workers: equal programs compute equal values."""
    params = {"a": X, "b": X}

    def step(params, t):
        return algorithm.update(params, algorithm.init(params), params, t)

    return str(jax.make_jaxpr(jax.vmap(step, in_axes=(0, None), axis_name=axis))(params, 1))


def after(mix):
    return cj.mix_after(SGD, mix)


PHASES = cj.gossip(topology.exponential(WORKERS), cj.by_size(2), topology.rotate)
ONCE = cj.crossover(WORKERS)
OLD_AND_NEW = {
    "gossip": (
        lambda: after(cj.gossip(POOL, TABLE, CUT, "worker", where=is_a)),
        lambda: after(cj.gossip(POOL, CUT, TABLE, leaves=is_a)),
    ),
    "exchange": (
        lambda: after(cj.mixing.exchange(POOL, TABLE, CUT, "worker", wire="int8")),
        lambda: after(cj.gossip(POOL, CUT, TABLE, wire="int8")),
    ),
    "push_sum": (
        lambda: cj.push_sum(SGD, PULL, TABLE, cut=CUT, where=is_a),
        lambda: cj.push_sum(SGD, PULL, CUT, TABLE, leaves=is_a),
    ),
    "every": (lambda: after(cj.every(8, ONCE, "worker")), lambda: after(cj.every(8, ONCE))),
    "mix_relative": (lambda: cj.mix_relative(SGD, ONCE, 2, "worker"), lambda: cj.mix_relative(SGD, ONCE, 2)),
    "mix_all": (
        lambda: cj.mix_all(SGD, ONCE, of_momentum=cj.average()),
        lambda: cj.mix_with_momentum(SGD, ONCE, cj.average()),
    ),
    "rounds": (
        lambda: cj.crossover_sgd(SGD, WORKERS, rounds=2, local_steps=3, momentum_rounds=1),
        lambda: cj.mix_with_momentum(SGD, cj.every(3, cj.repeat(2, ONCE)), cj.every(3, ONCE)),
    ),
    "renew": (lambda: cj.crossover_sgd(SGD, WORKERS, renew=5), lambda: cj.mix_relative(SGD, ONCE, 5)),
    "phases during": (lambda: cj.crossover_sgd_phases(SGD, WORKERS, during=True), lambda: cj.mix_during(SGD, PHASES)),
    "phases after": (lambda: cj.crossover_sgd_phases(SGD, WORKERS, during=False), lambda: after(PHASES)),
}


@pytest.mark.parametrize("name", OLD_AND_NEW)
def test_an_old_spelling_is_the_same_program(name):
    old, new = OLD_AND_NEW[name]
    assert program(old()) == program(new())


def test_the_axis_beside_a_plain_function_is_that_of_the_exchange():
    def mean(tree, step):
        return jax.lax.pmean(tree, "replica")

    named = cj.Mix(mean, "replica")
    assert program(after(cj.every(2, mean, "replica")), "replica") == program(after(cj.every(2, named)), "replica")
    old = cj.mix_relative(SGD, mean, renew=2, axis="replica")
    assert program(old, "replica") == program(cj.mix_relative(SGD, named, 2), "replica")


def test_a_cut_that_no_good_pool_divides_gets_the_pool_of_version_0_1():
    with pytest.warns(UserWarning, match="take 8 or 10. As in version 0.1, the pool has size 3"):
        algorithm = cj.crossover_sgd(SGD, 8, cut=cj.by_size(9), seed=2)
    expected = after(cj.gossip(topology.latin(8, 3, 2), cj.by_size(9), topology.shuffle(9, 3, seed=2)))
    x = np.concatenate([X, -X])
    old, new = (cj.per_worker(lambda x, a=a: a.update(x, a.init(x), x, 0)[0], 8)(x) for a in (algorithm, expected))
    np.testing.assert_array_equal(old, new)


def test_max_degree_is_the_number_of_peers():
    np.testing.assert_array_equal(topology.base(9, max_degree=2).receive_from, topology.base(9, peers=2).receive_from)


def test_the_parts_of_push_sum_follow_its_equations():
    weights = np.arange(1.0, 13.0, dtype=np.float32).reshape(3, WORKERS)
    pushed = resolve("crossover_jax.push_sum:push_weights")(PULL, TABLE)(weights, 5)
    np.testing.assert_allclose(pushed, [PULL.matrix(p) @ w for p, w in zip(TABLE[5], weights, strict=True)], rtol=1e-6)
    unbias = resolve("crossover_jax.push_sum:unbias")(CUT)
    divided = jax.vmap(lambda x: unbias(x, weights), axis_name="worker")(X)
    np.testing.assert_allclose(divided, X / np.repeat(weights.T, 4, axis=1), rtol=1e-6)


def test_the_wire_and_the_forms_go_by_the_name_of_a_wire():
    x = jnp.array([127.0, 0.4, -3.6])
    assert cj.wire.decode(cj.wire.encode(x, "int8"), x, "int8").tolist() == [127.0, 0.0, -4.0]
    assert cj.wire.said(x, "int8").tolist() == [127.0, 0.0, -4.0]
    assert [cj.wire.is_narrower(x, wire) for wire in ("int8", None)] == [True, False]
    pieces, row = [(0, (0, 12))], jnp.array([1])
    forms = [
        lambda xs: cj.forms.by_channels(xs, pieces, cj.forms.static_channels(np.array([1])), POOL, "worker", None),
        lambda xs: cj.forms.by_switch(xs, pieces, row, np.array([[0], [1]]), POOL, "worker", None),
        lambda xs: cj.forms.by_index(xs, pieces, row, POOL, "worker", None),
    ]
    for form in forms:
        (mixed,) = cj.per_worker(lambda x: cj.inner.on_parts(form, [x], [None], "worker"), WORKERS)(X)
        np.testing.assert_allclose(mixed, POOL.matrix(1) @ X, atol=1e-6)


def test_check_counters_names_the_leaf_the_worker_and_both_values():
    algorithm = cj.push_sum(optax.chain(optax.adam(0.1), cj.track_finite()), PULL, CUT)
    state = cj.copies({"opt": algorithm.init(X[0]), "key": jax.random.key(0), "x": X[0]}, WORKERS) | {"x": X}
    state["opt"] = optax.tree.set(state["opt"], total_notfinite=jnp.arange(WORKERS))
    cj.check_counters(state)
    with pytest.raises(ValueError, match=r"leaf 'opt/.*count' must be equal .*, got 0 on worker 0 and 7 on worker 2"):
        cj.check_counters({"opt": optax.tree.set(state["opt"], count=jnp.array([0, 0, 7, 0]))})
    with pytest.raises(ValueError, match=r"leaf 'weights' must be equal .*, got 1.0 on worker 0 and 2.0 on worker 3"):
        cj.check_counters(state["opt"]._replace(weights=state["opt"].weights.at[3, 1, 2].set(2)))


# The programs of the released pages


def run(name, **names):
    """The names after a program has run; `names` are those that its page leaves to the reader."""
    path = RELEASED / f"{name}.txt"
    exec(compile(path.read_text(), str(path), "exec"), names)
    return names


def test_the_program_of_the_readme_of_0_2_learns():
    names = run("readme_0.2")
    assert names["loss"].mean() < 0.1  # predicting zero gives 0.5
    assert names["model"]["out"].shape == (32, 1)


def test_the_first_program_of_the_readme_of_0_1_learns(monkeypatch):
    monkeypatch.setattr(jax, "devices", functools.partial(list, jax.devices()[:8]))  # its machine has eight
    images = np.random.default_rng(0).normal(size=(8, 16, 5)).astype(np.float32)
    batch = {"image": images, "label": (images[..., 0] > 0).astype(np.int32)}
    nn = pytest.importorskip("flax.linen")
    net = nn.Dense(2, kernel_init=nn.initializers.zeros)
    names = run("readme_0.1_train_state", net=net, params=net.init(jax.random.key(0), images), batches=[batch] * 5)
    assert names["loss"].max() < np.log(2)
    kernels = np.asarray(names["state"].params["params"]["kernel"])
    np.testing.assert_allclose(names["averaged"]["params"]["kernel"], kernels.mean(0), atol=1e-7)


def test_the_second_program_of_the_readme_of_0_1_mixes_by_its_pool():
    with pytest.warns(UserWarning, match="hides nothing"):
        names = run("readme_0.1_own_algorithm", cj=cj, optax=optax)
    algorithm = names["algorithm"]
    x = np.random.default_rng(0).normal(size=(64, 12)).astype(np.float32)
    stepped = cj.per_worker(lambda x: algorithm.update(x, algorithm.init(x), x, 3)[0], 64)(x)
    mixed = [names["pool"].matrix(p) @ x[:, s] for s, p in enumerate(names["table"][3])]
    np.testing.assert_allclose(stepped, np.stack(mixed, axis=1) - 0.1 * x, atol=1e-6)


def test_the_program_for_two_levels_of_0_1_sends_along_both(monkeypatch):
    def train_step(x, grads, t):
        return names["algorithm"].update(grads, (optax.EmptyState(),) * 2, x, t)[0]

    monkeypatch.setattr(cj, "make_mesh", lambda *_: (8, 64))  # simulated, in place of its 2048 devices
    names = run("scaling_0.1_two_levels", cj=cj, optimizer=optax.sgd(0.0), train_step=train_step)
    x = np.random.default_rng(0).normal(size=(8, 64, 84)).astype(np.float32)
    means = [np.asarray(names["step"](*[x.reshape(512, 84)] * 2, t)).reshape(x.shape).mean(1) for t in (6, 7)]
    np.testing.assert_allclose(means[0], x.mean(1), atol=1e-6)  # only the eighth step crosses between the groups
    assert means[1].var(0).mean() < 0.7 * x.mean(1).var(0).mean()
    np.testing.assert_allclose(means[1].mean(0), x.mean((0, 1)), atol=1e-6)
