"""Recovers the settings of an `Advice` that was unpickled, or built from only its six fields.

The settings are parsed from the field `take`, a Python expression such as `diloco(opt, every=20)`.
"""

import re
from typing import Any

from crossover_jax.costs.advice import TRAINER_OVERLAPS
from crossover_jax.costs.plan import MULTI_GOSSIP_ROUNDS, Advice


def setting_from_code(advice: Advice, name: str) -> Any:
    """Read a missing attribute of an `Advice` from the Python code that it recommends.

    This is `Advice.__getattr__`, so Python calls it only for attributes that `Advice.of` has not set.
    """

    def number_after(words: str) -> int | None:
        match = re.search(rf"{re.escape(words)}(\d+)", advice.take)
        return int(match[1]) if match else None

    every = number_after("every=")
    streams = "stream=True" in advice.take
    # `gossiping == 1` means AllReduce. Gossip at every step overlaps with compute unless it uses `mix_after`.
    gossips_during = advice.gossiping > 1 and every is None and "mix_after(" not in advice.take
    usual_rounds = MULTI_GOSSIP_ROUNDS if "multi_gossip(" in advice.take else 1
    settings = {
        "rounds": number_after("rounds=") or number_after("repeat(") or usual_rounds,
        "stream": every if streams else number_after("stream=") or 1,
        "every": every,
        "overlaps": streams or gossips_during or advice.take.endswith(TRAINER_OVERLAPS),
        "peers": number_after("peers=") or 1,
        "ahead": "overlap=True" in advice.take and every is None,
        "rank": number_after("rank=") if advice.take.startswith("with_low_rank_mean(") else 0,
        "measures": advice.take.startswith("with_low_rank_mean("),
        "is_diloco": advice.take.startswith("diloco("),
    }
    if name not in settings:
        raise AttributeError(f"'Advice' object has no attribute {name!r}")
    return settings[name]
