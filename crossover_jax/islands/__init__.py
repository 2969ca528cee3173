"""Islands: workers that run as separate programs. None waits for another, and the run survives when one dies.

Islands find each other in a roster, and prove their names with keys:

>>> import tempfile
>>> from concurrent.futures import ThreadPoolExecutor
>>> import jax.numpy as jnp
>>> from crossover_jax import whole
>>> from crossover_jax.islands.network.keys import make_keys
>>> folder = tempfile.TemporaryDirectory()
>>> roster: Roster = directory(folder.name)  # or `dns`, or `static`; `roster_of` reads any from a command line
>>> roster_of("dns:127.0.0.1:7000").members() == dns("127.0.0.1:7000").members()
True
>>> _ = make_keys(folder.name, ["a"])
>>> own, observer = Tls.of(folder.name, "a"), Tls.of(folder.name, "observer")

An island joins, and then exchanges after each step. Here it steps until an observer has fetched the mean:

>>> params = {"w": jnp.ones(2)}
>>> transport: Transport | None = None  # TCP; tests pass a network of their own
>>> island = Island(roster, "a", like=params, cut=whole(), tls=own, transport=transport)
>>> try:
...     params = island.join(params)
... except Mismatch as error:
...     raise SystemExit(error)
... except NoState:
...     raise SystemExit("the run has begun, but no peer answers: start again later")
>>> params = island.exchange(params, params)
>>> with ThreadPoolExecutor() as pool:
...     mean = pool.submit(gather_mean, roster, like=params, tls=observer)
...     while not mean.done():
...         try:
...             params = island.exchange(params, params)
...         except LongAway:  # this process was stopped, and its state is stale
...             params = island.join(params, island.counts)
...         except Superseded:  # a newer process has this name
...             break
>>> mean.result()["w"].tolist(), list(look(roster, tls=observer))
([1.0, 1.0], ['a'])

At the end, all islands take their mean. A newcomer without a roster would have begun by asking any one of them:

>>> settings_of(through(roster.members()["a"]), "a", tls=own) is None
True
>>> ending: Ending = island.finish(params)
>>> ending.islands
('a',)
>>> island.leave()
>>> try:
...     gather_mean(roster, like=params, tls=observer)
... except LinkError as error:
...     print(error)
no island has handed over its parameters: the roster is empty
>>> folder.cleanup()
"""

# ruff: noqa: F401  # imported for callers

from crossover_jax._base.host import allow_cpu_backend as _allow_cpu_backend
from crossover_jax.islands.hook.member import Member
from crossover_jax.islands.island import Island, LongAway
from crossover_jax.islands.lifecycle.ending import Ending
from crossover_jax.islands.lifecycle.joining import Mismatch, NoState
from crossover_jax.islands.network.roster import Roster, Superseded, directory, dns, roster_of, static, through
from crossover_jax.islands.network.stream import LinkError
from crossover_jax.islands.network.transport import Tls, Transport
from crossover_jax.islands.observe import gather_mean, look, settings_of
from crossover_jax.islands.outer.saved import OuterState
from crossover_jax.islands.outer.settings import Diloco

_allow_cpu_backend()  # at import, because JAX's backends have already started when an `Island` gets its parameters
