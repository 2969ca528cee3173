"""The role of a weight follows from its use. The oracle is a table, written from each model's definition."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.experimental import pallas

import crossover_jax as cj

X, TOKENS = np.ones((5, 4), np.float32), np.arange(5) % 3
MATRIX, HEAD, TABLE = (cj.Role(kind, (0,), (1,)) for kind in ("matrix", "head", "table"))
STACK, ELEMENTWISE = cj.Role("matrix", (1,), (2,)), cj.Role("elementwise")


def by_index(w, x, tokens):
    return lax.fori_loop(0, 3, lambda i, x: x @ w[i], x)


def in_the_carry(w, x, tokens):
    return lax.while_loop(lambda c: c[0].sum() < 9, lambda c: (c[0] @ c[1], c[1]), (x, w))[0]


def in_a_shard_map(w, x, tokens):
    mesh = jax.sharding.AbstractMesh((2,), ("model",), (jax.sharding.AxisType.Auto,))
    return jax.shard_map(jnp.dot, mesh=mesh, in_specs=(jax.P(), jax.P(None, "model")), out_specs=jax.P(None, "model"))(
        x, w
    )


@jax.custom_vjp
def own_product(x, w):
    return x @ w


own_product.defvjp(lambda x, w: (x @ w, (x, w)), lambda saved, g: (g @ saved[1].T, saved[0].T @ g))


def filtered(w, x, numbers, **options):
    return lax.conv_general_dilated(x[None], w, (1,), "SAME", dimension_numbers=numbers, **options)[0]


USES = {  # the weight's shape, a layer `(w, x, tokens) -> [5, 4]`, and the weight's role
    "transposed": ((4, 4), lambda w, x, _: x @ w.T, cj.Role("matrix", (1,), (0,))),
    "from the left": ((4, 4), lambda w, x, _: jax.vmap(lambda row: w @ row)(x), cj.Role("matrix", (1,), (0,))),
    "cast and scaled": ((4, 4), lambda w, x, _: x @ (w.astype("bfloat16") / 2).astype("float32"), MATRIX),
    "masked": ((4, 4), lambda w, x, _: x @ (w * np.tri(4)), MATRIX),
    "with noise": ((4, 4), lambda w, x, _: x @ (w + jax.random.normal(jax.random.key(0), (4, 4))), MATRIX),
    "standardized": ((4, 4), lambda w, x, _: x @ ((w - w.mean(0)[None]) / w.std(0)[None]), MATRIX),
    "split": ((4, 8), lambda w, x, _: sum(x @ part for part in jnp.split(w, 2, 1)), MATRIX),
    "joined": ((4, 2), lambda w, x, _: x @ jnp.concatenate([w, np.ones((4, 2))], 1), MATRIX),
    "cut into heads": ((4, 4), lambda w, x, _: jnp.einsum("bd,dhk->bhk", x, w.reshape(4, 2, 2)).reshape(5, 4), MATRIX),
    "heads first": (
        (2, 4, 2),
        lambda w, x, _: jnp.einsum("bd,hdk->bhk", x, w).reshape(5, 4),
        cj.Role("matrix", (1,), (0, 2)),
    ),
    "in a conditional": ((4, 4), lambda w, x, _: lax.cond(x[0, 0] > 0, lambda: x, lambda: x @ w), MATRIX),
    "in the carry of a loop": ((4, 4), in_the_carry, MATRIX),
    "in a shard_map": ((4, 4), in_a_shard_map, MATRIX),
    "with its own derivative": ((4, 4), lambda w, x, _: own_product(x, w), MATRIX),
    "rematerialized": ((4, 4), lambda w, x, _: jax.checkpoint(jnp.dot)(x, w), MATRIX),
    "averaged over workers": ((4, 4), lambda w, x, _: x @ lax.pmean(w, "worker"), MATRIX),
    "layers in a Python loop": ((3, 4, 4), lambda w, x, _: x @ w[0] @ w[1] @ w[2], STACK),
    "layers by iteration": ((3, 4, 4), lambda w, x, _: sum(x @ layer for layer in w), STACK),
    "layers by index": ((3, 4, 4), by_index, STACK),
    "experts in a batch": ((3, 4, 4), lambda w, x, _: (jnp.stack([x] * 3) @ w).sum(0), STACK),
    "experts by index": ((3, 4, 4), lambda w, x, tokens: jnp.einsum("bd,bdf->bf", x, w[tokens]), STACK),
    "ragged experts": ((3, 4, 4), lambda w, x, tokens: lax.ragged_dot(x, w, jnp.bincount(tokens, length=3)), STACK),
    "filter": ((3, 4, 4), lambda w, x, _: filtered(w, x, ("NWC", "WIO", "NWC")), cj.Role("matrix", (0, 1), (2,))),
    "filter, outputs first": (
        (4, 4, 3),
        lambda w, x, _: filtered(w, x, ("NWC", "OIW", "NWC")),
        cj.Role("matrix", (1, 2), (0,)),
    ),
    "indexed": ((3, 4), lambda w, x, tokens: w[tokens], TABLE),
    "taken": ((4, 3), lambda w, x, tokens: jnp.take(w, tokens, 1).T, cj.Role("table", (1,), (0,))),
    "indexed by positions": ((9, 4), lambda w, x, _: x + w[jnp.arange(5)], TABLE),
    "indexed one by one": ((3, 4), lambda w, x, tokens: lax.map(lambda token: w[token], tokens), TABLE),
    "indexed by a one-hot product": ((3, 4), lambda w, x, tokens: jax.nn.one_hot(tokens, 3) @ w, TABLE),
    "indexed by a scaled one-hot product": ((3, 4), lambda w, x, tokens: 2 * jax.nn.one_hot(tokens, 3) @ w, TABLE),
    "with a row for padding": ((3, 4), lambda w, x, tokens: w.at[0].set(0)[tokens], TABLE),
    "a table of heads": ((3, 2, 2), lambda w, x, tokens: w[tokens].reshape(5, 4), cj.Role("table", (0,), (1, 2))),
    "tied": ((4, 4), lambda w, x, tokens: w[tokens] @ w.T, TABLE),
    "tied, the product first": ((4, 4), lambda w, x, tokens: x @ w.T + w[tokens], TABLE),
    "added": ((5, 4), lambda w, x, _: x + w, ELEMENTWISE),
    "stacked gains": ((3, 4), lambda w, x, _: lax.scan(lambda x, gain: (x * gain[None], None), x, w)[0], ELEMENTWISE),
    "gains by index": ((3, 4), lambda w, x, _: lax.fori_loop(0, 3, lambda i, x: x * w[i][None], x), ELEMENTWISE),
    "a first state": ((1, 4), lambda w, x, _: jnp.broadcast_to(w, (5, 4)), ELEMENTWISE),
    "a bias for each token": ((3,), lambda w, x, tokens: x + w[tokens][:, None], ELEMENTWISE),
    "only penalized": ((4, 4), lambda w, x, _: x + jnp.abs(w).sum(), ELEMENTWISE),
}


def roles_of(shape, layer, **options):
    params = {"w": jax.ShapeDtypeStruct(shape, "float32"), "last": jax.ShapeDtypeStruct((4, 2), "float32")}
    return cj.weight_roles(lambda p, x, tokens: layer(p["w"], x, tokens) @ p["last"], params, X, TOKENS, **options)


@pytest.mark.parametrize("name", USES)
@pytest.mark.parametrize("has_jit", [False, True])
def test_a_weight_has_the_role_of_its_use(name, has_jit):
    shape, layer, expected = USES[name]
    assert roles_of(shape, jax.jit(layer) if has_jit else layer) == {"w": expected, "last": HEAD}


def test_a_batch_that_the_loss_closes_over_gives_the_same_roles():
    params = {"tokens": np.ones((3, 4)), "places": np.ones((9, 4)), "hidden": np.ones((4, 4)), "last": np.ones((4, 3))}
    loss = lambda p: (p["tokens"][TOKENS] + p["places"][:5]) @ p["hidden"] @ p["last"]
    assert cj.weight_roles(loss, params) == {"tokens": TABLE, "places": ELEMENTWISE, "hidden": MATRIX, "last": HEAD}


@pytest.mark.parametrize("key", [jax.random.key(0), jax.random.PRNGKey(0)])
def test_a_key_is_no_data(key):
    noisy = lambda w, x, key: x @ (w + jax.random.normal(key, w.shape))
    assert cj.weight_roles(noisy, np.ones((4, 4)), X, key) == {"": HEAD}


def test_neither_a_constant_matrix_nor_labels_make_a_head_hidden():
    assert cj.weight_roles(lambda w, x: x @ w @ np.ones((4, 2)), np.ones((4, 4)), X) == {"": HEAD}
    of_labels = lambda w, x, labels: x @ w @ jax.nn.one_hot(labels, 4).T
    assert cj.weight_roles(of_labels, np.ones((4, 4)), X, TOKENS) == {"": HEAD}


def test_adapters_that_are_merged_into_their_base_are_matrices():
    params = {name: np.ones((4, 4)) for name in "abcd"}
    loss = lambda p, x: x @ (np.eye(4) + p["a"] @ p["b"]) @ (np.eye(4) + p["c"] @ p["d"])
    assert [role.kind for role in cj.weight_roles(loss, params, X).values()] == ["matrix", "matrix", "matrix", "head"]


def in_a_kernel(w, x, tokens):
    def kernel(x, w, y):
        y[...] = x[...] @ w[...]

    return pallas.pallas_call(kernel, out_shape=jax.ShapeDtypeStruct((5, 4), "float32"), interpret=True)(x, w)


@pytest.mark.parametrize(
    ("shape", "layer"),
    [
        ((4, 4), in_a_kernel),
        ((4, 4), lambda w, x, _: x @ jnp.linalg.inv(w)),
        ((4, 4), lambda w, x, _: jax.pure_callback(np.dot, jax.ShapeDtypeStruct((5, 4), "float32"), x, w)),
        ((4, 4), lambda w, x, _: jnp.einsum("bd,bdf->bf", x, w[None] * x[:, :, None])),
        ((2, 8), lambda w, x, _: x @ w.reshape(4, 4)),
    ],
)
def test_a_weight_that_cannot_be_followed_is_named_until_it_is_overruled(shape, layer):
    with pytest.warns(UserWarning, match="does not show what it does with w, so Muon leaves"):
        roles = roles_of(shape, layer)
    assert roles["w"] == cj.Role("unknown")
    assert cj.decay_mask(roles)({"w": np.ones(shape)}) == {"w": True}
    assert roles_of(shape, layer, overrides={"w": cj.Role("matrix", (-1,), (0,))})["w"] == ("matrix", (1,), (0,))


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"v": "matrix"}, "`overrides` must match parameters, such as w, got 'v'"),
        ({"w": "hidden"}, "the role of 'w' must be one of matrix, head, table, elementwise, unknown, got 'hidden'"),
        ({"w": cj.Role("matrix", (0,), (3,))}, r"the matrix 'w' must have different axes of its shape \(3, 4, 4\)"),
        ({"w": cj.Role("table", (1,), (-2,))}, r"got \(1,\) and \(-2,\)"),
        ({"w": cj.Role("head")}, "name at least one of each"),
    ],
)
def test_an_override_that_does_not_fit_is_refused(overrides, message):
    with pytest.raises(ValueError, match=message):
        roles_of(*USES["layers by index"][:2], overrides=overrides)
