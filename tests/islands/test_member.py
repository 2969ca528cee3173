"""`Member` against the traps of a trainer's hook. The islands are threads; test_drill.py kills processes."""

import concurrent.futures
import json
import re
import sys
import threading
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax import islands
from crossover_jax.islands.hook import schedules
from crossover_jax.islands.hook.lead import Lead
from crossover_jax.islands.hook.records import Records
from crossover_jax.islands.network.keys import make_keys
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.launch.supervisor import ProcessGroup

STEPS = 60
SCHEDULE = optax.linear_schedule(0.1, 0.0, STEPS)
TX = optax.adam(SCHEDULE)


@jax.jit
def train_step(params, opt_state, target):
    updates, opt_state = TX.update(params - target, opt_state)
    return params + updates, opt_state


def member_of(folder, name, num_islands=2, **options):
    roster = islands.directory(folder / "roster")
    options = {"patience": 5.0, "wait": 60.0} | options
    return islands.Member(roster, name, index="ab".index(name), num_islands=num_islands, tls=None, **options)


def started(member, checkpoints=None, **options):
    params = jnp.ones(32)
    return member.start(params, TX.init(params), **{"num_steps": STEPS, "checkpoints": checkpoints} | options)


def train(member, *, target=None, pause=lambda step: time.sleep(0.01), most_steps=None):
    """The ending, and the counts of Adam and the schedule before each step."""
    state, counts = started(member), []
    while not member.is_done and len(counts) != most_steps:
        counts.append([int(part.count) for part in state[1]])
        state = train_step(*state, 2.0 + member.index if target is None else target)
        pause(len(counts))
        state = member.after_step(*state)
    return member.finish(*state), np.array(counts)


def together(*calls):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        return [future.result() for future in [pool.submit(call) for call in calls]]


def assert_one_mean(*endings):
    for ending in endings:
        assert sorted(ending.islands + ending.late) == ["a", "b"]
        np.testing.assert_array_equal(ending.params, endings[0].params)


def test_schedule_and_end_follow_the_run_and_adam_the_island(tmp_path, caplog):
    members, progress = [member_of(tmp_path, name) for name in "ab"], [0.0, 0.0]

    def pace(index, step):
        """Island a takes three steps for each one of b."""
        progress[index] = step / (3, 1)[index]
        time.sleep(0.02)
        while progress[index] > progress[1 - index] + 1 and not members[1 - index].is_done:
            time.sleep(0.01)

    (a, fast), (b, slow) = together(*(lambda i=i: train(members[i], pause=lambda step: pace(i, step)) for i in (0, 1)))
    assert_one_mean(a, b)
    assert len(fast) > STEPS > len(slow)
    assert len(fast) + len(slow) >= 2 * STEPS
    for adam, schedule in (fast.T, slow.T):
        assert 0.8 * STEPS < schedule[-1] < STEPS  # the rate has decayed, and was never zero
        assert adam.tolist() == list(range(len(adam)))
    assert "same batches" not in caplog.text


def test_islands_with_the_same_batches_are_told(tmp_path, caplog):
    """Their first steps must begin from the same parameters, so neither exchanges one before the other has its own."""
    first_steps = threading.Barrier(2, timeout=300)

    def pause(step):
        if step == 1:
            first_steps.wait()
        time.sleep(0.01 if "train on the same batches" in caplog.text else 0.5)

    together(*(lambda name=name: train(member_of(tmp_path, name), target=2.0, pause=pause) for name in "ab"))
    assert "train on the same batches" in caplog.text


def test_an_island_that_has_stalled_joins_again(tmp_path, caplog):
    a = member_of(tmp_path, "a")

    def stall(step):
        while step == 3 and a.run_step < STEPS / 2:
            time.sleep(0.01)
        time.sleep(0.02)

    (first, _), (second, counts) = together(
        lambda: train(a, pause=lambda _: time.sleep(0.05)), lambda: train(member_of(tmp_path, "b"), pause=stall)
    )
    assert "b has fallen behind the run" in caplog.text
    assert np.diff(counts[:, 0]).max() > STEPS / 4  # Adam's state is the peer's
    assert_one_mean(first, second)


def test_an_island_with_other_data_is_waited_for_in_a_pause_longer_than_patience(tmp_path):
    a, b = (member_of(tmp_path, name, is_iid=False, patience=2.0) for name in "ab")
    steps_of_a, seen = [], []

    def evaluate(step):
        if step == 5:
            time.sleep(3.0)
            seen.append(len(steps_of_a))

    (first, _), (second, _) = together(lambda: train(a, pause=steps_of_a.append), lambda: train(b, pause=evaluate))
    assert seen[0] <= 5 + 10 + 1
    assert_one_mean(first, second)


def test_what_a_peer_has_missed_while_it_was_given_up_is_not_made_up_for():
    lead = Lead("a", limit=10, wait=5.0)
    calls = (0, 0, 0.0), (10, 0, 1.0), (10, 0, 6.0), (500, 0, 7.0), (500, 1, 8.0), (501, 1, 9.0)
    awaited = [bool(lead.awaited({"a@1": a, "b@1": b}, ["b"], now)) for a, b, now in calls]
    assert awaited == [False, True, False, False, False, True]


def test_an_island_without_more_data_waits_for_the_mean(tmp_path):
    (a, _), (b, counts) = together(
        lambda: train(member_of(tmp_path, "a", patience=2.0), most_steps=3),
        lambda: train(member_of(tmp_path, "b", patience=2.0), pause=lambda _: time.sleep(0.04)),
    )
    assert len(counts) >= 2 * STEPS - 3
    assert_one_mean(a, b)


def test_a_newcomer_gets_its_state_before_the_founder_has_stepped(tmp_path):
    a, b = (member_of(tmp_path, name, found=name == "a") for name in "ab")
    first, second = together(
        lambda: a.start(jnp.ones(32), (), num_steps=9, checkpoints=None),
        lambda: b.start(jnp.zeros(32), (), num_steps=9, checkpoints=None),
    )
    together(a.leave, b.leave)
    assert first[0].tolist() == second[0].tolist() == [1.0] * 32


def test_a_newcomer_outlasts_an_exchange_that_compiles_for_long(tmp_path, monkeypatch):
    exchange, delays = islands.Island.exchange, [4.0]

    def slow_once(*args, **kwargs):
        params = exchange(*args, **kwargs)
        time.sleep(delays.pop() if delays else 0.0)
        return params

    def late():
        while delays:
            time.sleep(0.01)
        return b.start(jnp.zeros(32), (), num_steps=9, checkpoints=None)

    monkeypatch.setattr(islands.Island, "exchange", slow_once)
    a, b = (member_of(tmp_path, name, patience=1.0, wait=20.0) for name in "ab")
    _, (params, _) = together(lambda: a.start(jnp.ones(32), (), num_steps=9, checkpoints=None), late)
    together(a.leave, b.leave)
    assert params.tolist() == [1.0] * 32


@pytest.mark.parametrize(
    ("other", "term"),
    [
        ({"frozen": [jnp.zeros(3)]}, "frozen"),
        ({"frozen": [jnp.arange(3.0)[::-1]]}, "frozen"),
        ({"num_steps": 7}, "num_steps"),
    ],
)
def test_an_island_of_another_run_is_refused(tmp_path, other, term):
    a = member_of(tmp_path, "a", wait=0.0)
    started(a, frozen=[jnp.arange(3.0)])
    with pytest.raises(islands.Mismatch, match=term):
        started(member_of(tmp_path, "b"), **{"frozen": [jnp.arange(3.0)]} | other)
    a.leave()


def test_all_name_a_site_with_other_data_that_has_ended_early(tmp_path, caplog):
    a, b = (member_of(tmp_path, name, is_iid=False) for name in "ab")
    together(lambda: train(a, most_steps=STEPS // 2), lambda: train(b))
    assert a.shortfalls.keys() == b.shortfalls.keys() == {"a"}
    assert (
        "b ends with a model that has too little of island a: only 30 of its 60 steps count, because it ended"
        in caplog.text
    )


def test_a_shortfall_names_the_steps_that_were_counted_and_lost(tmp_path):
    a, b = (member_of(tmp_path, name) for name in "ab")
    state, other = together(lambda: started(a), lambda: started(b))
    a.island._node.ledger.is_closed = True  # as in a long evaluation, a offers no segments and only hears of b's steps
    for _ in range(STEPS // 2):
        other = b.after_step(*train_step(*other, 2.0))
    deadline = time.monotonic() + 30
    while a.island.known_counts.get(b.island.life, 0) < STEPS // 2 and time.monotonic() < deadline:
        time.sleep(0.01)  # or b could leave before a has heard of its steps
    b.leave()
    while not a.is_done:
        state = a.after_step(*train_step(*state, 2.0))
    a.finish(*state)
    assert re.fullmatch(r"only \d of its 30 steps count, because a stop has lost the rest", a.shortfalls["b"])


def test_a_run_that_stopped_before_its_first_checkpoint_begins_again(tmp_path):
    founder = member_of(tmp_path, "a", wait=0.0)
    founder.after_step(*train_step(*started(founder), 2.0))
    islands.directory(tmp_path / "roster").begun()  # as its next heartbeat would
    founder.leave()
    (a, _), (b, _) = together(*(lambda name=name: train(member_of(tmp_path, name), target=2.0) for name in "ab"))
    assert_one_mean(a, b)
    np.testing.assert_allclose(a.params, 2.0, atol=0.2)


def test_a_checkpoint_of_another_number_of_islands_is_refused(tmp_path):
    member = member_of(tmp_path, "a", wait=0.0)
    member.after_step(*started(member, tmp_path / "a"), 6)
    member.save(6)
    member.leave()
    for number in (1, 3):
        with pytest.raises(ValueError, match=f"`num_islands` must be 2, as in checkpoint 6, got {number}"):
            started(member_of(tmp_path, "a", number), tmp_path / "a", step=6)


def test_updates_count_and_calls_do_not(tmp_path):
    member = member_of(tmp_path, "a", 1, algorithm=islands.Diloco())
    state = started(member)
    for steps in (0, 3, 0, 0, 1):
        state = member.after_step(*state, steps)
    assert (member.run_step, member.island.status()["tick"] + 1) == (4, 4)
    accumulating = optax.MultiSteps(TX, 2)
    with pytest.raises(ValueError, match="must count updates"):
        member.after_step(state[0], accumulating.update(state[0], accumulating.init(state[0]))[1])
    member.leave()


# Checkpoints


def test_a_run_resumes_with_its_clock_and_outer_state(tmp_path, caplog):
    def begin(**options):
        member = member_of(tmp_path, "a", 1, algorithm=islands.Diloco(every=4))
        return member, started(member, tmp_path / "a", num_steps=10**6, **options)

    member, state = begin()
    while not np.all(member.island.outer_state().momentum):
        state = member.after_step(*train_step(*state, 2.0))
        time.sleep(0.01)
        assert member.run_step < 3000
    member.save(7)
    saved, run_step = member.island.outer_state(), member.run_step
    member.leave()

    member, state = begin(step=7)
    assert member.run_step == run_step > 0
    for field in ("slow", "momentum"):
        np.testing.assert_array_equal(getattr(member.island.outer_state(), field), getattr(saved, field))
    assert "outer_state" not in caplog.text
    member.leave()

    member, _ = begin(step=8)  # killed between the trainer's save and its own
    assert member.run_step == run_step
    assert "resumes without an `outer_state`" in caplog.text
    member.leave()


def test_a_checkpoint_from_before_the_islands_is_announced(tmp_path, caplog):
    member = member_of(tmp_path, "a", 1)
    started(member, tmp_path / "a", step=500)
    member.leave()
    assert member.run_step == 0
    assert "checkpoint 500 has no record of islands" in caplog.text


def test_islands_may_not_share_a_folder(tmp_path):
    Records(tmp_path, "a")
    with pytest.raises(ValueError, match="own folder of checkpoints"):
        started(member_of(tmp_path, "b"), tmp_path)
    with pytest.raises(ValueError, match="path of this machine"):
        Records("gs://bucket/run", "a")


def test_an_outer_state_opens_in_another_sharding_and_only_the_last_are_kept(tmp_path):
    mesh = Mesh(np.reshape(jax.devices()[:4], (2, 2)), ("x", "y"))
    values = np.arange(24, dtype=np.float32).reshape(4, 6)

    def tree(spec, factor=1, dtype=jnp.float32):
        sharded = jax.device_put(jnp.asarray(factor * values, dtype), NamedSharding(mesh, spec))
        return {"ids": None, "scalar": np.float32(factor), "w": sharded}

    records = Records(tmp_path, "a")
    for step in (10, 20, 30, 40):
        records.write(step, {"life": "a@1"}, islands.OuterState(tree(P("x"), step), tree(P("x"), -step), {"tick": 1}))
    params = tree(P(None, "y"), dtype=jnp.bfloat16) | {"ids": jnp.arange(3)}
    assert records.outer_state(records.read(10), params) is None
    slow, momentum, _ = records.outer_state(records.read(20), params)
    assert (slow["ids"], slow["scalar"], slow["w"].sharding) == (None, 20, params["w"].sharding)
    np.testing.assert_array_equal([slow["w"], momentum["w"]], [20 * values, -20 * values])
    (torn,) = tmp_path.glob("*/40.*.npz")
    torn.write_bytes(torn.read_bytes()[:100])
    assert records.outer_state(records.read(40), params) is None


# Schedules


@pytest.mark.parametrize(
    "make",
    [
        optax.sgd,
        lambda rate: optax.chain(optax.clip(5.0), optax.adamw(rate)),
        lambda rate: optax.inject_hyperparams(optax.adam)(rate),
        lambda rate: optax.apply_if_finite(optax.lion(rate), 3),
        lambda rate: optax.partition({"x": optax.adam(rate)}, {"count": "x"}),
        lambda rate: optax.MultiSteps(optax.adam(rate), 1),
    ],
)
def test_the_next_update_has_the_rate_of_the_run_s_step(make):
    params = {"count": jnp.ones(2)}
    tx, constant = make(SCHEDULE), make(float(SCHEDULE(45)))
    state = tx.init(params)
    found, _ = tx.update(params, schedules.at_step(state, 45, schedules.known_counters(state)), params)
    expected, _ = constant.update(params, constant.init(params), params)
    np.testing.assert_allclose(found["count"], expected["count"], rtol=1e-5)


def test_only_schedules_and_named_counters_follow_the_run(tmp_path, caplog):
    def after_four_steps(folder, opt_state, **options):
        member = member_of(tmp_path / folder, "a", wait=0.0)
        state = member.after_step(*member.start(params, opt_state, num_steps=9, checkpoints=None, **options), 4)
        member.leave()
        return [x for x in jax.tree.leaves(state[1]) if not np.ndim(x)]

    params, everywhere = jnp.ones(32), NamedSharding(Mesh(jax.devices()[:2], ("x",)), P())
    statistic = jax.device_put({"count": 2048}, everywhere)
    tx = optax.chain(TX, optax.apply_every(4), optax.conditionally_mask(optax.sgd(SCHEDULE), lambda step: step > 3))
    assert after_four_steps("typed", (tx.init(params), statistic)) == [0, 2, 0, 0, 0, 2048]
    (count,) = after_four_steps("named", statistic, schedules=["count"])
    assert (count, count.dtype, count.sharding) == (2, jnp.int32, everywhere)
    assert "cannot tell" not in caplog.text
    assert after_four_steps("untyped", statistic) == [2048]
    assert "cannot tell whether a schedule reads count" in caplog.text
    with pytest.raises(ValueError, match=r"choose among \['count'\]"):
        after_four_steps("misspelt", statistic, schedules=["step"])


def test_the_types_of_an_optimizer_of_nnx_tell_its_schedule():
    nnx = pytest.importorskip("flax.nnx")
    state = nnx.Optimizer(nnx.Linear(2, 2, rngs=nnx.Rngs(0)), TX, wrt=nnx.Param).opt_state
    assert schedules.known_counters(state) == schedules.known_counters(nnx.as_pure(state)) == ["1/count"]


OPTIMIZERS = [
    *(make(SCHEDULE) for make in (optax.adadelta, optax.adafactor, optax.adagrad, optax.adamw, optax.adan, optax.lars)),
    *(make(SCHEDULE) for make in (optax.lion, optax.rmsprop, optax.contrib.madgrad, optax.contrib.muon)),
    *(make(1.0) for make in (optax.contrib.cocob, optax.contrib.dog, optax.contrib.prodigy)),
    optax.contrib.schedule_free_adamw(0.1, warmup_steps=4),
    optax.contrib.sam(optax.sgd(SCHEDULE), optax.sgd(0.1)),
    optax.lbfgs(SCHEDULE, linesearch=None),
    optax.noisy_sgd(SCHEDULE, key=0),
    optax.partition({"all": optax.adam(SCHEDULE)}, "all"),
]


@pytest.mark.parametrize(
    "tx",
    [
        optax.chain(optax.zero_nans(), optax.apply_every(4), optax.sgd(1.0)),
        optax.apply_if_finite(optax.inject_hyperparams(optax.adam)(SCHEDULE), 3),
        optax.chain(optax.zero_nans(), optax.conditionally_mask(optax.sgd(SCHEDULE), lambda step: step % 3 == 0)),
        *(pytest.param(optax.chain(optax.zero_nans(), tx), marks=pytest.mark.slow) for tx in OPTIMIZERS),
    ],
)
def test_a_lone_member_computes_the_plain_loop(tx, tmp_path):
    @jax.jit
    def step(params, opt_state, gradient):
        updates, opt_state = tx.update(jnp.full(32, gradient), opt_state, params)
        return params + updates, opt_state

    member, plain = member_of(tmp_path, "a", 1), (jnp.ones(32), tx.init(jnp.ones(32)))
    state = member.start(*plain, num_steps=32, checkpoints=None)
    for gradient in 4 * [np.nan, *7 * [1.0]]:
        plain, state = step(*plain, gradient), member.after_step(*step(*state, gradient))
    np.testing.assert_array_equal(member.finish(*state).params, plain[0])


WITH_OTHER_CALLS = {
    "accumulation": optax.MultiSteps(optax.adam(SCHEDULE), 4).gradient_transformation(),
    "lookahead": optax.lookahead(optax.adam(SCHEDULE), 3, 0.5),
    "zoom": optax.lbfgs(),
    "backtracking": optax.chain(optax.sgd(SCHEDULE), optax.scale_by_backtracking_linesearch(5, store_grad=True)),
    "plateau": optax.chain(
        optax.sgd(SCHEDULE), optax.contrib.reduce_on_plateau(patience=1, rtol=0.9, accumulation_size=3)
    ),
    "dpsgd": optax.chain(optax.contrib.differentially_private_aggregate(1.0, 0.1, key=0), optax.sgd(SCHEDULE)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_OTHER_CALLS)
def test_also_with_optimizers_that_need_more_than_a_gradient(name, tmp_path):
    tx, params = optax.with_extra_args_support(WITH_OTHER_CALLS[name]), jnp.linspace(1, 2, 32)
    if name == "lookahead":
        params = optax.LookaheadParams(params, params + 0)

    def loss(weights):
        return jnp.mean(weights**4)

    @jax.jit
    def step(params, opt_state):
        value, grad = jax.value_and_grad(loss)(params.fast if name == "lookahead" else params)
        updates = grad[None] if name == "dpsgd" else grad  # of each example
        updates, opt_state = tx.update(updates, opt_state, params, value=value, grad=grad, value_fn=loss)
        return optax.apply_updates(params, updates), opt_state

    member, plain = member_of(tmp_path, "a", 1), (params, tx.init(params))
    state = member.start(*plain, num_steps=32, checkpoints=None)
    for num_updates in 32 * ([0, 0, 0, 1] if name == "accumulation" else [1]):
        plain, state = step(*plain), member.after_step(*step(*state), num_updates)
    assert 0 < np.abs(np.subtract(plain[0], params)).max() < np.inf
    np.testing.assert_array_equal(member.finish(*state).params, plain[0])


# The environment


@pytest.fixture
def set_variables(monkeypatch, tmp_path):
    def set_all(**changed):
        for key, text in ({"ROSTER": str(tmp_path), "INDEX": "1", "COUNT": "3", "PLAIN_TEXT": "1"} | changed).items():
            monkeypatch.setenv(f"CJ_ISLAND_{key}", text)

    return set_all


def test_a_member_from_the_environment(set_variables, tmp_path):
    make_keys(tmp_path / "keys", ["island-1"])
    set_variables(PLAIN_TEXT="", KEYS=str(tmp_path / "keys"), ALGORITHM="diloco", WAIT="0", PATIENCE="7")
    member = islands.Member.from_env()
    started(member)
    assert (member.name, member.index, member.num_islands, member.island.patience) == ("island-1", 1, 3, 7.0)
    assert (
        "tick"
        in islands.look(islands.directory(tmp_path), tls=islands.Tls.of(tmp_path / "keys", "observer"))["island-1"]
    )
    member.leave()
    assert member.seed != member_of(tmp_path, "a").seed


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"ROSTER": ""}, "must have CJ_ISLAND_ROSTER"),
        ({"PLAIN_TEXT": "0"}, "got neither"),
        ({"KEYS": "keys"}, "got both"),
        ({"INDEX": "3"}, "from 0 to 2"),
        ({"COUNT": "two"}, "CJ_ISLAND_COUNT must be an integer"),
        ({"ALGORITHM": "adam"}, "gossip or diloco"),
        ({"IID": "no"}, "0 or 1"),
        ({"WAIT": "nan"}, "`wait`"),
        ({"ALGORITM": "diloco"}, "got CJ_ISLAND_ALGORITM"),
    ],
)
def test_a_bad_environment_is_refused(set_variables, changed, message):
    set_variables(**changed)
    with pytest.raises(ValueError, match=message):
        islands.Member.from_env()


# Several hosts

HOST = """
import json, sys, time
import jax, numpy as np, optax
from crossover_jax import islands
name, port, hosts, host, folder, step = sys.argv[1:]
if hosts != "1":
    jax.distributed.initialize(f"127.0.0.1:{port}", int(hosts), int(host))
mesh = jax.sharding.Mesh(jax.devices(), ("x",))
tx = optax.adam(optax.linear_schedule(0.1, 0.0, 60))
def sharded(x):
    return jax.lax.with_sharding_constraint(x, jax.NamedSharding(mesh, jax.P(*["x"][: x.ndim])))
state = jax.jit(lambda: jax.tree.map(sharded, (jax.numpy.ones(64), tx.init(jax.numpy.ones(64)))))()
member = islands.Member(islands.directory(f"{folder}/roster"), name, index="ab".index(name), num_islands=2, tls=None,
                        algorithm=islands.Diloco(every=4), is_iid=False)
@jax.jit
def train_step(params, opt_state):
    updates, opt_state = tx.update(params - 2.0 - member.index, opt_state)
    return params + updates, opt_state
state = member.start(*state, num_steps=60, checkpoints=f"{folder}/{name}", step=int(step), frozen=state[0])
began = member.run_step
for own in range(1, 1000):
    state = member.after_step(*train_step(*state))
    if member.is_done or (step == "0" and own == 25):
        break
if step == "0":
    member.save(25)
    time.sleep(3)
    member.leave()
else:
    ending = member.finish(*state)
    whole = jax.jit(lambda x: x, out_shardings=jax.NamedSharding(mesh, jax.P()))(ending.params)
    print(json.dumps([began, ending.islands, np.asarray(whole).tobytes().hex()]))
"""


@pytest.mark.slow
def test_an_island_of_two_hosts_saves_resumes_and_ends_with_one_of_a_single_host(tmp_path):
    for step in ("0", "25"):
        port = str(job.free_port())
        with ProcessGroup() as group, open(tmp_path / "out", "w") as out:
            for name, hosts, host in ("a20", "a21", "b10"):
                command = [sys.executable, "-c", HOST, name, port, hosts, host, str(tmp_path), step]
                group.start(command, env=job.environment(2), stdout=out, stderr=out)
            assert group.wait(grace=0, timeout=900)
        said = (tmp_path / "out").read_text()
        assert not group.first_failures, said
    assert "without an `outer_state`" not in said
    results = [json.loads(line) for line in said.splitlines() if '["a", "b"]' in line]
    assert len(results) == 3
    # A checkpoint holds its island's 25 steps. How many it holds of the peer's depends on when messages arrived.
    assert min(began for began, _, _ in results) >= 25 // 2
    assert len({params for _, _, params in results}) == 1
