"""Refuses data from which a model would learn something other than the user meant, unless the user accepts that."""

import collections
from collections.abc import Mapping

from crossover_jax.trainer.data import column_roles
from crossover_jax.trainer.data.account import Account, format_entry

MAX_LOST_SHARE = 0.01  # of the rows, images or files; up to this share, a run counts what it loses and goes on
ALL = "all"
COPIES = "copies"  # it chooses the side that keeps the copies, and so `ALL` does not include it
WORDS = ("skipped", "unread", "template", "labels", "splits", "pixels", "tokens", "bytes", COPIES, ALL)
MAX_CAUSES = 5  # in one error; the data report has all


def parse(setting: str | None) -> list[str]:
    """Split `config.dataset.accept` into its words. Raises `ValueError`."""
    words = (setting or "").replace(",", " ").split()
    if not set(words) <= set(WORDS):
        raise ValueError(
            f"`config.dataset.accept` must list some of {', '.join(WORDS)}, got {setting!r}: write the words that the "
            "refusal has named, with commas between them."
        )
    return words


def extend(setting: str | None, *words: str) -> str:
    """Return a value of `config.dataset.accept` with further words.

    >>> extend("skipped", "labels", "skipped")
    'skipped,labels'
    """
    return ",".join(dict.fromkeys([*parse(setting), *words]))


def accepts(setting: str | None, word: str) -> bool:
    """Return whether `config.dataset.accept` covers this kind of doubt."""
    return not {word, ALL}.isdisjoint(parse(setting))


def as_flag(setting: str | None, *words: str) -> str:
    """Format the flag that accepts these doubts too."""
    return f"--config.dataset.accept={extend(setting, *words)}"


def require(
    *reports: tuple[Account, Mapping[str, int]], accept: str | None, roles: Mapping[str, str] | None = None
) -> None:
    """Raise one `ValueError` for all doubts that the user has not accepted, with the flags that would accept them.

    Each data report comes with the total count of some units. Doubts of one kind pass if they concern at most
    `MAX_LOST_SHARE` of that total. `roles` are those of `config.dataset.columns`.
    """
    causes, remedies = [], []
    loses_most = False
    for account, totals in reports:
        doubts = [entry for entry in account if entry.doubted and not accepts(accept, entry.accepted_by)]
        counts = collections.Counter()
        for entry in doubts:
            counts[entry.unit, entry.accepted_by] += entry.doubted
        for entry in doubts:
            # However few they are, held-out examples must not be trained on.
            total = 0 if entry.accepted_by == "splits" else totals.get(entry.unit, 0)
            if counts[entry.unit, entry.accepted_by] > MAX_LOST_SHARE * total:
                causes.append(format_entry(entry, totals.get(entry.unit)))
                remedies.append(entry.accepted_by)
                loses_most |= entry.accepted_by == "unread" and 0 < total < 2 * counts[entry.unit, "unread"]
    if not causes:
        return
    flags = []
    if new_roles := dict(remedy.rsplit("=", 1) for remedy in remedies if "=" in remedy):
        flags.append(column_roles.as_flag({**(roles or {}), **new_roles}))
    if words := [remedy for remedy in remedies if "=" not in remedy]:
        flags.append(as_flag(accept, *words))
    listed = "".join(f"\n  {cause}" for cause in list(dict.fromkeys(causes))[:MAX_CAUSES])
    advice = f"Mend that or, to train on the data as they are read now, pass {' '.join(flags)}"
    if loses_most:  # the flag would work, but whoever pastes it would train on a remnant
        advice = "That is most of the data: mend it, or name only the files that you mean."
    raise ValueError(f"The model would not learn the data as they were meant:{listed}\n{advice}")
