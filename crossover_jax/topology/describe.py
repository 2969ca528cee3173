"""Describes a gossip topology in numbers, in words and as a plot."""

import itertools
import math
from typing import Any

import numpy as np

from crossover_jax.topology import spectral
from crossover_jax.topology.pool import Pool
from crossover_jax.topology.random import advised_pool_size


def describe(pool: Pool, *, hosts: int = 1, slices: int = 1) -> dict[str, Any]:
    """Report how fast a topology mixes, and how many messages leave workers, hosts and slices, as plain data.

    Mixing is reported for two orders of the pool's rounds: "at random" draws them uniformly (`shuffle`, `sample`), and
    "in turn" takes them in order (`rotate`, `cycle`).

    "rounds_to_a_tenth" counts the rounds that shrink the worst-case disagreement between workers tenfold, or is None if
    that was not reached. In turn, it is computed exactly. At random, the mean square must fall to a hundredth. Messages
    are "even" if in every round all workers (or hosts, or slices) send equally many.

    >>> from crossover_jax.topology import exponential
    >>> describe(exponential(8))["exact_after"]
    3
    """
    worst, mean = spectral.contraction(pool)
    is_link = (pool.share[:, 1:] > 0) & (pool.receive_from != np.arange(pool.num_workers))
    peers = int(is_link.sum(1).max())
    remaining = spectral.decay(pool, range(pool.num_rounds))
    # t independent rounds leave worst**t of the squared disagreement on average, so the target is 0.1² = 0.01.
    at_random = math.ceil(math.log(0.01) / math.log(max(worst, 0.01))) if worst < 1 - 1e-9 else None
    # Cyclic shifts cost one multiplication per round. Other topologies need a singular value per round, so try fewer.
    max_rounds = 10_000 if spectral.modes(pool) is not None else 100
    in_turn = spectral.rounds_until(pool, itertools.islice(itertools.cycle(range(pool.num_rounds)), max_rounds))
    return {
        "workers": pool.num_workers,
        "rounds": pool.num_rounds,
        "peers": peers,
        "keeps_agreement": pool.keeps_agreement,
        "keeps_mass": pool.keeps_mass,
        "contraction": {"worst": worst, "mean": mean, "ideal": spectral.ideal_contraction(pool.num_workers, peers)},
        "rounds_to_a_tenth": {"at random": at_random, "in turn": in_turn},
        "effective_neighbors": {
            f"gamma {gamma}": {
                "at random": spectral.effective_neighbors(pool, gamma),
                "in turn": spectral.effective_neighbors(pool, gamma, in_turn=True),
            }
            for gamma in (0.9, 0.99)
            if pool.keeps_agreement
        },
        # The average counts as exact if only float64's rounding error remains.
        "exact_after": next((t for t, share in enumerate(remaining, start=1) if share < 1e-12), None),
        "messages": {
            sender: {"min": int(sent.min()), "max": int(sent.max()), "even": bool((sent == sent[:, :1]).all())}
            for sender, sent in spectral.messages(pool, hosts, slices)._asdict().items()
        },
    }


def as_text(name: str, report: dict[str, Any]) -> str:
    """Format a topology's report for the command line, with a hint if a larger pool mixes better."""
    exact = report["exact_after"]
    lines = {
        "keeps agreement": "yes" if report["keeps_agreement"] else "no",
        "keeps the average": "yes" if report["keeps_mass"] else "no",
        "contraction": "worst {worst:.3f}, mean {mean:.3f}, ideal {ideal:.3f}".format(**report["contraction"])
        + " (of squared disagreement, per round)",
        "rounds to a tenth": ", ".join(f"{t or 'many'} {order}" for order, t in report["rounds_to_a_tenth"].items()),
    }
    for gamma, neighbors in report["effective_neighbors"].items():
        lines[f"neighbors, {gamma}"] = ", ".join(f"{n:.1f} {order}" for order, n in neighbors.items()) + ", effectively"
    lines["exact average"] = f"after {exact} rounds in turn" if exact else "not in one pass"
    for sender, sent in report["messages"].items():
        if sender == "worker" or sent["max"]:  # nothing leaves the only host, or the only slice
            count = "{min}" if sent["min"] == sent["max"] else "{min} to {max}"
            lines[f"messages per {sender}"] = count.format(**sent) + (", even" if sent["even"] else ", uneven")
    text = [f"{name}: workers {report['workers']}, rounds {report['rounds']}, peers {report['peers']}"]
    if "file" in report:
        text.append(f"  {report['file']}")
    text += [f"  {key:<22}{value}" for key, value in lines.items()]
    if name == "latin" and 2 * report["rounds"] < (advised := advised_pool_size(report["workers"])):
        text.append(f"  Take --pool-size {advised} or more: so few shifts mix slowly.")
    return "\n".join(text)


def draw(name: str, pool: Pool, hosts: int, slices: int) -> Any:
    """Plot a topology's links, the decay of the workers' disagreement, and its message counts, with matplotlib."""
    try:
        from matplotlib import collections, figure
    except ModuleNotFoundError:
        raise ValueError("`--plot` needs matplotlib, which is missing: `pip install matplotlib`.") from None
    picture = figure.Figure(figsize=(13, 4.2), layout="constrained")
    links_plot, decay_plot, load_plot = picture.subplots(1, 3)
    n, rounds = pool.num_workers, np.arange(pool.num_rounds)
    # For each link: its round p, its peer slot k, its receiver i and its sender j.
    p, k, i = np.nonzero((pool.share[:, 1:] > 0) & (pool.receive_from != np.arange(n)))
    j = pool.receive_from[p, k, i]
    # Track which workers hold a share of worker 0's value before each round.
    spread = np.stack(list(itertools.accumulate(rounds, lambda x, p: pool.apply(p, x), initial=np.eye(n)[0])))
    colors, ends = np.where(spread[p, j] > 0, "tab:blue", "lightgray"), np.stack([p, j, p + 1, i], 1).reshape(-1, 2, 2)
    links_plot.add_collection(collections.LineCollection(ends.tolist(), colors=colors, linewidths=0.8))
    links_plot.set(
        title=f"{name}: who sends to whom; blue: news of worker 0", xlim=(0, len(rounds)), ylim=(n - 0.5, -0.5)
    )
    t = np.arange(2 * max(len(rounds), 8) + 1)
    in_turn, at_random = spectral.decay(pool, t[:-1] % len(rounds)), spectral.contraction(pool).worst ** (t / 2)
    decay_plot.semilogy(t, np.maximum([1.0, *in_turn], 1e-4), t, np.maximum(at_random, 1e-4))
    decay_plot.set(title="disagreement left; blue: in turn, orange: at random", ylim=(1e-4, 1.5))
    for sender, sent in spectral.messages(pool, hosts, slices)._asdict().items():
        (line,) = load_plot.plot(sent.mean(1), "o-", label=f"out of each {sender}")
        load_plot.fill_between(rounds, sent.min(1), sent.max(1), alpha=0.3, color=line.get_color())
    load_plot.set(title="messages by round; the band: least to most", ylim=(0, None))
    load_plot.legend()
    return picture
