"""Splits the links of a graph into the fewest possible permutations, each of which becomes one `ppermute`."""

import collections

import numpy as np
from jaxtyping import Bool, Int


def split_into_permutations(
    hears: Bool[np.ndarray, "workers workers"], num_peers: int
) -> Int[np.ndarray, "peers workers"]:
    """Decompose a directed graph into `num_peers` permutations of the workers that cover all its links.

    Worker i receives from j at least once wherever `hears[i, j]`, whose diagonal is False.

    `num_peers` must be at least the graph's largest in-degree or out-degree. That many suffice, by Kőnig's theorem: a
    regular bipartite graph is a union of perfect matchings. The graph is made regular by self-loops, which send
    nothing. Dummy messages are needed only for workers whose in-degree and out-degree differ.

    >>> path = np.array([[0, 1, 0], [1, 0, 1], [0, 1, 0]], bool)
    >>> sorted(split_into_permutations(path, 2).tolist())
    [[0, 2, 1], [1, 0, 2]]
    """
    workers = np.arange(len(hears))
    sources = [collections.Counter(np.flatnonzero(row).tolist()) for row in hears]
    free_to_receive, free_to_send = num_peers - hears.sum(1), num_peers - hears.sum(0)
    num_self_loops = np.minimum(free_to_receive, free_to_send)
    receivers = (
        np.repeat(workers, num_self_loops).tolist() + np.repeat(workers, free_to_receive - num_self_loops).tolist()
    )
    senders = np.repeat(workers, num_self_loops).tolist() + np.repeat(workers, free_to_send - num_self_loops).tolist()
    for receiver, sender in zip(receivers, senders, strict=True):
        sources[receiver][sender] += 1
    permutations = []
    for _ in range(num_peers):
        permutations.append(_perfect_matching(sources))
        for unused, sender in zip(sources, permutations[-1], strict=True):
            unused[sender] -= 1
            if not unused[sender]:
                del unused[sender]
    return np.array(permutations)


def _perfect_matching(sources: list[collections.Counter[int]]) -> list[int]:
    """Find a different sender for each receiver, out of its `sources`, by augmenting paths."""
    sender_of = [-1] * len(sources)
    receiver_of: dict[int, int] = {}
    for newcomer in range(len(sources)):
        sender, wanted_by = _find_augmenting_path(newcomer, sources, receiver_of)
        while sender >= 0:  # each receiver on the path takes another sender, and frees its own for the one before
            receiver = wanted_by[sender]
            receiver_of[sender] = receiver
            sender_of[receiver], sender = sender, sender_of[receiver]
    return sender_of


def _find_augmenting_path(
    newcomer: int, sources: list[collections.Counter[int]], receiver_of: dict[int, int]
) -> tuple[int, dict[int, int]]:
    """Search breadth-first for the nearest unmatched sender, and return it with each visited sender's predecessor."""
    wanted_by: dict[int, int] = {}
    queue = collections.deque([newcomer])
    while True:
        receiver = queue.popleft()
        for sender in sources[receiver]:
            if sender not in wanted_by:
                wanted_by[sender] = receiver
                if sender not in receiver_of:
                    return sender, wanted_by
                queue.append(receiver_of[sender])
