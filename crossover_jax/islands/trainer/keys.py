"""Declares the config keys of islands, and which of the core's keys they do not read.

Every config has these keys, so the core reads this file by itself, and it imports nothing of the islands.
"""

import dataclasses
from collections.abc import Mapping

from crossover_jax.trainer.configs.declaration import Check, Key, Reader, one_of

# The keys that islands can fit to their data, and that `config.fitted` may therefore list.
SITE_RECIPE = ("dataset.sequence", "batch_size")  # each island has values of its own
RUN_RECIPE = ("epochs", "round_up_steps", "schedule.warmup")
MAY_BE_FITTED = (*SITE_RECIPE, *RUN_RECIPE, "model.options.norm")
NOTHING_FITTED = "none"

AS_ISLAND = {"trained by": "island"}  # an island's value of that fact of `collect_run_facts`
ISLANDS = Reader("an island", "trained by", lambda command: command == "island")
MESH = Reader("a run of `train`, not an island,", "trained by", lambda command: command != "island", is_strict=True)
DELTAS = Reader("a run of `train`, or an island with `config.crossover.wire`,", "can_send_deltas")

FITTED = Key(
    "fitted",
    str,
    NOTHING_FITTED,
    "the keys that islands fit to their sites, with commas; a new run takes those that you have not set",
    Check(
        f"{NOTHING_FITTED}, or some of {','.join(MAY_BE_FITTED)}",
        lambda text: text == NOTHING_FITTED or set(text.split(",")) <= set(MAY_BE_FITTED),
    ),
    (ISLANDS,),
    is_open=True,
    is_placeholder=True,
    on_resume="free",
)
WEIGHTING = Key(
    "weighting",
    str,
    "data",
    "of islands with different data: every example alike, equal sites, or by their speed",
    one_of("data", "equal", "speed"),
    (ISLANDS,),
    is_open=True,
)
OFFLOAD = Key(
    "diloco.offload",
    bool,
    None,
    "keep an island's outer state in its hosts' memory; None: if the compiled step leaves no room for it",
    takes_none=True,
    on_resume="free",
    scope="site",
)

REFUSED = (
    *("period", "min_evaluations", "on_nan", "early_stopping", "link", "mean_rank", "overlap"),
    *("checkpoint.single_replica", "dataset.partition", "allreduce.overlap"),
    *("crossover.peers", "crossover.pool", "crossover.pool_size", "crossover.seed", "crossover.stream"),
    *("crossover.in_flight", "crossover.momentum_rounds", "crossover.renew_every"),
    *("crossover.during", "crossover.ahead", "crossover.all_pairs"),
)
IGNORED = ("eval_workers", "sample_eval_workers")


def extend(keys: Mapping[str, Key]) -> dict[str, Key]:
    """Return the core's keys with the conditions under which an island reads them, and the islands' own among them."""
    offload = dataclasses.replace(OFFLOAD, read_by=(*keys["diloco.every"].read_by, ISLANDS))
    after = {"round_up_steps": FITTED, "algorithm_options": WEIGHTING, "diloco.refuse_outliers": offload}
    readers = dict.fromkeys(REFUSED, MESH) | dict.fromkeys(IGNORED, MESH._replace(is_strict=False))
    extended = {}
    for name, key in keys.items():
        extended[name] = key
        if name in after:
            extended[after[name].name] = after[name]
    for name, reader in (readers | {"relative": DELTAS}).items():
        # A warning names the first condition that is not met. That of a group comes before those of its keys.
        is_last = "." in name or reader is DELTAS
        read_by = (*keys[name].read_by, reader) if is_last else (reader, *keys[name].read_by)
        extended[name] = dataclasses.replace(keys[name], read_by=read_by)
    return extended
