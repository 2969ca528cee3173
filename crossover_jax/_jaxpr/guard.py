"""Refuse, while a step is traced, what would hang on real links: a collective that some workers do not enter.

It walks through the traced program of one worker and tracks, for every value, along which axes it may differ between
workers. Types could tell this too (`shard_map(check_vma=True)`), at a price: see `workers._on_mesh`.
"""

from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from typing import Any

from crossover_jax._base.axes import SAME, message_of_step, scan_arguments
from crossover_jax.costs.traced import axes_of, inner_jaxprs

Differs = frozenset[str]  # the axes of workers along which a value may differ
SHARED: Differs = frozenset()
# Collectives whose result is the same for all who take part.
REDUCTIONS = ("psum", "pmax", "pmin", "all_gather")


def check_collectives(jaxpr: Any, differs: Sequence[Differs], axes: Iterable[str]) -> None:
    """Raise `ValueError` if a worker could skip or choose a collective over `axes` based on its own values.

    `jaxpr` is the step of one worker; `differs` tells along which axes each of its arguments differs.
    """
    _flow(jaxpr, list(differs), frozenset(axes))


def depends_on_arguments(jaxpr: Any, first: int = 0) -> list[bool]:
    """For each result of a traced program, whether it depends on the values of its arguments from `first` on."""
    return depends_on(jaxpr, [i >= first for i in range(len(jaxpr.invars))])


def depends_on(jaxpr: Any, is_chosen: Sequence[bool]) -> list[bool]:
    """For each result of a traced program, whether it depends on the values of the chosen arguments."""
    differs = [frozenset({"argument"}) if chosen else SHARED for chosen in is_chosen]
    outs, _ = _flow(jaxpr, differs, SHARED)
    return [bool(out) for out in outs]


def is_argument(jaxpr: Any, var: Any) -> bool:
    """Whether a value in a traced program is one of its arguments, perhaps handed through `jit` or `checkpoint`."""
    if any(var is x for x in jaxpr.invars):
        return True
    eqn = next((eqn for eqn in jaxpr.eqns if any(var is x for x in eqn.outvars)), None)
    if eqn is None or eqn.primitive.name not in ("jit", "pjit", "checkpoint", "remat2"):
        return False
    (inner,), place = inner_jaxprs(eqn.params), [var is x for x in eqn.outvars].index(True)
    given = [x for x, y in zip(eqn.invars, inner.invars, strict=True) if y is inner.outvars[place]]
    return bool(given) and is_argument(jaxpr, given[0])


def _flow(jaxpr: Any, differs: Sequence[Differs], axes: Differs) -> tuple[list[Differs], list[Differs]]:
    """How the results differ, and how the arguments differ afterwards: only references can have changed."""
    known: dict[Any, Differs] = dict(zip(jaxpr.invars, differs, strict=True))
    for eqn in jaxpr.eqns:
        outs, ins = _step(eqn, _read(known, eqn.invars), axes)
        known.update(zip(eqn.outvars, outs, strict=True))
        known.update((var, d) for var, d in zip(eqn.invars, ins, strict=True) if not hasattr(var, "val"))
    return _read(known, jaxpr.outvars), _read(known, jaxpr.invars)


def _read(known: dict[Any, Differs], variables: Sequence[Any]) -> list[Differs]:
    """How each variable differs; literals and constants are the same on all workers."""
    return [SHARED if hasattr(var, "val") else known.get(var, SHARED) for var in variables]


def _step(eqn: Any, ins: list[Differs], axes: Differs) -> tuple[list[Differs], list[Differs]]:
    name, params, count = eqn.primitive.name, eqn.params, len(eqn.outvars)
    if outs_of := {"cond": _branches, "while": _while, "scan": _scan}.get(name):
        # What these write into a reference may differ in any way.
        ins = [d | axes if hasattr(var.aval, "inner_aval") else d for var, d in zip(eqn.invars, ins, strict=True)]
        return outs_of(eqn, ins, axes), ins
    if params.get("name") == SAME and ins[0]:
        raise ValueError(message_of_step(ins[0]))
    together = SHARED.union(*ins)
    if over := axes_of(params) & axes:
        is_shared = name.startswith(REDUCTIONS) and params.get("axis_index_groups") is None
        return [together - over if is_shared else together | over] * count, ins
    inner = list(inner_jaxprs(params))
    if len(inner) == 1 and len(inner[0].invars) == len(ins) and len(inner[0].outvars) == count:
        return _flow(inner[0], ins, axes)  # jit, checkpoint, custom derivatives, a nested shard_map
    for jaxpr in inner:  # an unknown operation: whatever its programs read may be any of its arguments
        outs, _ = _flow(jaxpr, [together] * len(jaxpr.invars), axes)
        together = together.union(*outs)
    if name in ("swap", "addupdate"):  # the first argument is a reference, which now holds the others
        return [together] * count, [together, *ins[1:]]
    return [together] * count, ins


def _branches(eqn: Any, ins: list[Differs], axes: Differs) -> list[Differs]:
    chosen, *operands = ins
    branches = [_jaxpr(branch) for branch in eqn.params["branches"]]
    _refuse(branches, chosen, axes, "a condition")
    outs = [_flow(branch, operands, axes)[0] for branch in branches]
    return [chosen.union(*each) for each in zip(*outs, strict=True)]


def _while(eqn: Any, ins: list[Differs], axes: Differs) -> list[Differs]:
    condition, body = _jaxpr(eqn.params["cond_jaxpr"]), _jaxpr(eqn.params["body_jaxpr"])
    first, second = eqn.params["cond_nconsts"], eqn.params["cond_nconsts"] + eqn.params["body_nconsts"]
    again = SHARED  # how the decision to go round again differs

    def once(carry: list[Differs]) -> list[Differs]:
        nonlocal again
        again |= _flow(condition, [*ins[:first], *carry], axes)[0][0]
        return [out | again for out in _flow(body, [*ins[first:second], *carry], axes)[0]]

    carry = _until_stable(once, ins[second:])
    _refuse([condition, body], again, axes, "a loop")
    return carry


def _scan(eqn: Any, ins: list[Differs], axes: Differs) -> list[Differs]:
    body, (consts, carried) = _jaxpr(eqn.params["jaxpr"]), scan_arguments(eqn.params)
    end = consts + carried
    return _until_stable(lambda carry: _flow(body, [*ins[:consts], *carry, *ins[end:]], axes)[0], ins[consts:end])


def _until_stable(once: Any, carry: list[Differs]) -> list[Differs]:
    """How the results of a loop differ: what it carries, and behind it what a scan stacks."""
    while True:  # ends: each turn adds an axis somewhere, and there are one or two
        outs = once(carry)
        wider = [old | new for old, new in zip(carry, outs, strict=False)]
        if wider == carry:
            return carry + outs[len(carry) :]
        carry = wider


def _refuse(jaxprs: list[Any], differs: Differs, axes: Differs, what: str) -> None:
    for name, axis in (found for jaxpr in jaxprs if differs for found in collectives(jaxpr, axes)):
        raise ValueError(
            f"`{name}` over axis {axis!r} must not stand in {what} that differs between workers: those that skip it "
            "leave the others waiting for ever. Decide alike on all workers, as by `jax.lax.pmin(ok, 'worker')`, or "
            "put the condition around what does not communicate: `optax.apply_if_finite` around the optimizer inside "
            "the algorithm, not around `as_optax`."
        )


def collectives(jaxpr: Any, axes: AbstractSet[str]) -> Iterator[tuple[str, str]]:
    """Name and axis of each operation that communicates over `axes`."""
    for eqn in jaxpr.eqns:
        if eqn.primitive.name != "axis_index" and (over := axes_of(eqn.params) & axes):
            yield eqn.primitive.name, min(over)
        for inner in inner_jaxprs(eqn.params):
            yield from collectives(inner, axes)


def _jaxpr(program: Any) -> Any:
    return getattr(program, "jaxpr", program)
