"""Muon against numpy, on one device and inside sharded workers."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.algorithms import orthogonalization
from crossover_jax.costs.compiled import traffic
from tests.gpus import gpu_devices
from tests.oracles import muon_direction

SHAPES = {"stack": (3, 16, 8), "heads": (16, 2, 4), "wide": (8, 16), "twin": (8, 16), "head": (8, 4), "gains": (3, 8)}
ROLES = {
    "stack": cj.Role("matrix", (1,), (2,)),
    "heads": cj.Role("matrix", (0,), (1, 2)),
    "wide": cj.Role("matrix", (1,), (0,)),
    "twin": cj.Role("matrix", (1,), (0,)),
    "head": cj.Role("head", (0,), (1,)),
    "gains": cj.Role("elementwise"),
}
SPECS = dict.fromkeys(SHAPES, jax.P()) | {"stack": jax.P(None, "fsdp"), "heads": jax.P("fsdp"), "wide": jax.P("fsdp")}
RATES = [0.1, 0.05, 0.02]
OPTIMIZER = cj.muon(lambda count: jnp.array(RATES)[count], ROLES, weight_decay=0.3)


def random_tree(seed, shapes=SHAPES):
    rng = np.random.default_rng(seed)
    return {name: rng.normal(size=shape).astype(np.float32) for name, shape in shapes.items()}


def in_numpy():
    params = random_tree(0)
    for name, role in ROLES.items():
        first = second = 0
        for t, rate in enumerate(RATES, 1):
            grad = random_tree(t)[name]
            if role.kind == "matrix":
                first = 0.95 * first + grad
                direction = muon_direction(grad + 0.95 * first, role.inputs, role.outputs)
            else:
                first, second = 0.9 * first + 0.1 * grad, 0.99 * second + 0.01 * grad**2
                ahead = 0.9 * first / (1 - 0.9 ** (t + 1)) + 0.1 * grad / (1 - 0.9**t)
                direction = ahead / np.sqrt(second / (1 - 0.99**t))
            params[name] = params[name] - rate * (direction + (0 if name == "gains" else 0.3) * params[name])
    return params


def step(params, state, grads):
    updates, state = OPTIMIZER.update(grads, state, params)
    return optax.apply_updates(params, updates), state


def assert_like_numpy(params):
    for name, expected in in_numpy().items():
        np.testing.assert_allclose(params[name], np.broadcast_to(expected, params[name].shape), atol=1e-4, err_msg=name)


def test_steps_are_those_of_numpy():
    params = random_tree(0)
    state = OPTIMIZER.init(params)
    for t in (1, 2, 3):
        params, state = jax.jit(step)(params, state, random_tree(t))
    assert_like_numpy(params)


@pytest.mark.parametrize(("name", "kind", "moments"), [("head", "matrix", "AdamW"), ("wide", "head", "Muon")])
def test_a_state_that_began_under_other_roles_is_refused(name, kind, moments):
    params, optimizer = random_tree(0), cj.muon(0.1, ROLES | {name: ROLES[name]._replace(kind=kind)})
    with pytest.raises(ValueError, match=f"got '{kind}' for '{name}', which has {moments}'s moments"):
        optimizer.update(params, OPTIMIZER.init(params), params)


def sharded_step(optimizer, params, specs, mesh):
    def step(params, state, grads):
        updates, state = optimizer.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    state_specs = cj.state_specs(jax.eval_shape(optimizer.init, params), params, specs)
    state = cj.copies(optimizer.init(params), mesh, specs=state_specs)
    return cj.per_worker(step, mesh, out_specs=(specs, state_specs)), cj.copies(params, mesh, specs=specs), state


@pytest.mark.parametrize(("inner", "bytes_at_a_time"), [({"fsdp": 2}, 1), ({"data": 2, "fsdp": 2}, 1 << 28)], ids=str)
def test_sharded_workers_take_the_same_steps(inner, bytes_at_a_time, monkeypatch):
    monkeypatch.setattr(orthogonalization, "BYTES_AT_A_TIME", bytes_at_a_time)
    jax.clear_caches()
    mesh = cj.make_mesh(2, inner, devices=jax.devices()[: 2 * np.prod(list(inner.values()))])
    run, params, state = sharded_step(OPTIMIZER, random_tree(0), SPECS, mesh)
    for t in (1, 2, 3):
        params, state = run(params, state, cj.copies(random_tree(t), mesh, specs=SPECS))
    assert_like_numpy(params)


def test_a_mesh_with_explicit_axes_takes_the_same_steps():
    with jax.set_mesh(jax.make_mesh((4,), ("fsdp",), (jax.sharding.AxisType.Explicit,))):
        params = jax.device_put(random_tree(0), SPECS)
        state = OPTIMIZER.init(params)
        for t in (1, 2, 3):
            params, state = jax.jit(step)(params, state, jax.device_put(random_tree(t), SPECS))
    assert_like_numpy(params)
    assert params["stack"].sharding.spec[1] == "fsdp"


LAYOUTS = {  # the leaves, their role and spec, and the number of matrices with those that pad
    "a stack": ({"w": (8, 64, 128)}, ((1,), (2,)), jax.P(None, "fsdp"), 8),
    "a stack that does not divide": ({"w": (7, 64, 128)}, ((1,), (2,)), jax.P(None, None, "fsdp"), 8),
    "no stack": ({f"w{i}": (64, 128) for i in range(11)}, ((0,), (1,)), jax.P(None, "fsdp"), 12),
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_each_matrix_is_orthogonalized_on_one_device_and_travels_there_and_back(name):
    shapes, axes, spec, num_matrices = LAYOUTS[name]
    mesh = cj.make_mesh(1, {"fsdp": 4}, devices=jax.devices()[:4])
    optimizer = cj.muon(0.1, dict.fromkeys(shapes, cj.Role("matrix", *axes)))
    run, params, state = sharded_step(optimizer, random_tree(0, shapes), dict.fromkeys(shapes, spec), mesh)
    compiled = run.lower(params, state, params).compile()
    share = num_matrices // 4
    rows = traffic(compiled.as_text(), mesh)
    assert {row.operation for row in rows} == {"all-to-all"}
    assert sum(row.bytes_per_chip for row in rows) <= 2 * share * 64 * 128 * 4
    matmul_shapes = re.findall(r"= f32\[([\d,]+)\]\S* dot\(", compiled.as_text())
    assert set(matmul_shapes) == {f"{share},64,64", f"{share},64,128"}


def test_narrow_weights_are_orthogonalized_in_float32():
    grads = {"w": random_tree(0)["wide"].astype(jnp.bfloat16)}
    optimizer = cj.muon(1.0, {"w": ROLES["wide"]}, beta=0.0)
    updates, _ = optimizer.update(grads, optimizer.init(grads), grads)
    assert updates["w"].dtype == jnp.bfloat16
    np.testing.assert_allclose(updates["w"].astype(float), -muon_direction(grads["w"], (1,), (0,)), rtol=0.02)


def test_in_bfloat16_the_steps_are_near_those_of_numpy_also_of_rank_one():
    matrix = random_tree(0, {"w": (64, 128)})["w"]
    grads = {"w": np.stack([matrix, 1e-4 * matrix, np.outer(matrix[:, 0], matrix[0]), 0 * matrix])}
    optimizer = cj.muon(1.0, {"w": cj.Role("matrix", (1,), (2,))}, beta=0.0, bfloat16=True)
    steps = -jax.jit(optimizer.update)(grads, optimizer.init(grads), grads)[0]["w"]
    assert steps.dtype == np.float32
    expected = muon_direction(grads["w"], (1,), (2,))
    errors = np.linalg.norm((steps - expected)[:2], axis=(1, 2)) / np.linalg.norm(expected[0])
    assert 1e-3 < errors.min() <= errors.max() < 0.03
    # The iteration magnifies the rounding errors of a matrix of low rank, but no singular value beyond its bound.
    assert np.linalg.norm(steps[2], 2) < 1.25 * 0.2 * np.sqrt(128)
    assert not steps[3].any()


@pytest.mark.gpus
@pytest.mark.full_compilation
def test_in_bfloat16_gpus_multiply_in_it_and_send_half_the_bytes():
    shapes, axes, spec, num_matrices = LAYOUTS["a stack"]
    mesh = cj.make_mesh(1, {"fsdp": 4}, devices=gpu_devices("h100:1x4"))
    optimizer = cj.muon(0.1, {"w": cj.Role("matrix", *axes)}, bfloat16=True)
    grads = cj.abstract_copies(random_tree(0, shapes), mesh, specs={"w": spec})
    run = cj.per_worker(lambda x: optimizer.update(x, optimizer.init(x), x)[0], mesh, out_specs={"w": spec})
    lowered = run.lower(grads)
    assert set(re.findall(r"dot_general.*x(\w+)>\n", lowered.as_text())) == {"bf16"}
    text = lowered.compile({"xla_gpu_enable_triton_gemm": False}).as_text()
    assert sum(row.bytes_per_chip for row in traffic(text, mesh)) == 2 * 0.75 * num_matrices / 4 * 64 * 128 * 2


@pytest.mark.parametrize(
    ("roles", "message"),
    [({"stack": ROLES["stack"]}, "got none for 'gains', but 'stack'"), (0.95, "`roles` must be what `weight_roles")],
)
def test_a_leaf_without_a_role_is_refused(roles, message):
    with pytest.raises(ValueError, match=message):
        cj.muon(0.1, roles).init(random_tree(0))


def test_the_default_rate_follows_the_width_and_the_decay_the_length():
    def defaults(width, num_steps, *rate):
        shapes = {"up": (4, width, 4 * width), "adapter": (4, width, 2), "head": (4, 2, 10**6)}
        roles = {name: cj.Role("head" if name == "head" else "matrix", (1,), (2,)) for name in shapes}
        params = {name: jax.ShapeDtypeStruct(shape, "float32") for name, shape in shapes.items()}
        return cj.muon_defaults(params, roles, num_steps, *rate)

    assert defaults(250, 3000) == (0.005, 0.1)
    assert defaults(2500, 60_000) == (0.0005, 0.05)
    assert defaults(8, 10) == (0.02, 0.3)
    assert defaults(250, 3000, 0.01) == (0.01, 0.05)


WIDE = {"kernel": jax.ShapeDtypeStruct((2048, 2048), "float32"), "bias": jax.ShapeDtypeStruct((2048,), "float32")}
WIDE_ROLES = {"kernel": cj.Role("matrix", (0,), (1,)), "bias": cj.Role("elementwise")}


@pytest.mark.parametrize(
    ("params", "roles", "message"),
    [
        (WIDE, {f"params/{name}": role for name, role in WIDE_ROLES.items()}, "none for 'bias', but 'params/kernel'"),
        ({"params": WIDE}, WIDE_ROLES, "none for 'params/bias', but 'kernel'"),
        (cj.abstract_copies(WIDE, 8), WIDE_ROLES, r"`params` must be one worker's, got shapes such as \(8, 2048, 2048"),
        (cj.abstract_copies(WIDE, 1), WIDE_ROLES, "with a leading axis of workers"),
        (cj.abstract_copies(random_tree(0), 3), ROLES, "with a leading axis of workers"),
    ],
)
def test_no_rate_is_derived_from_another_tree_than_that_of_the_roles(params, roles, message):
    assert cj.muon_defaults(WIDE | {"statistics": np.ones(4)}, WIDE_ROLES, 1000).learning_rate == 0.00061
    with pytest.raises(ValueError, match=message):
        cj.muon_defaults(params, roles, 1000)


def test_the_state_of_all_workers_at_once_is_refused():
    with pytest.raises(ValueError, match="with a leading axis of workers"):
        jax.eval_shape(cj.muon(0.1, WIDE_ROLES).init, cj.abstract_copies(WIDE, 8))


def test_muon_without_a_matrix_warns_once():
    params = {name: random_tree(0)[name] for name in ("head", "gains")}
    for roles in ({name: ROLES[name] for name in params}, ROLES):  # the latter's matrices are frozen
        with pytest.warns(UserWarning, match="no hidden matrix among the trained weights") as caught:
            jax.eval_shape(cj.muon(0.1, roles).init, params)
        assert len(caught) == 1
        with pytest.warns(UserWarning, match="no hidden matrix .* 0.02 does not follow from its width"):
            assert cj.muon_defaults(params, roles, 1000).learning_rate == 0.02
