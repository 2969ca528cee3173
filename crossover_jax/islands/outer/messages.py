"""DiLoCo's message formats, and parsers that raise `LinkError` for a malformed request or reply.

A sender's `Request` has an `Offer` for each part that the receiver is to average. Each gets a `Reply` with the outer
steps (means) that the sender lacks. The package's docstring defines change, part, row, stamp, tick and work.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple, TypeGuard

import numpy as np

from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.outer.ledger import MOST_NAMES, Ledger, Receipt, Work
from crossover_jax.islands.outer.norms import Report
from crossover_jax.islands.outer.replica import Mean, Part, Stamp, Version, version_or_none
from crossover_jax.islands.protocol.heads import is_count, is_incarnation, is_island, is_weight, printable


class OuterStatus(NamedTuple):
    """The DiLoCo status that a participating island puts into each request and answer."""

    tick: int
    report: Report
    peak: float  # the largest median pseudo-gradient norm of the run
    lacking: list[int]  # segments with a missing or outdated part
    fetching: list[int]  # segments that are being downloaded
    num_peers: int  # the participating peers that it can reach
    last_digest: int | None  # the hash of all its parts' versions; None until it has finished all outer steps


class Offer(NamedTuple):
    """The description of one part's pseudo-gradient in a request."""

    row: int
    stamp: Stamp | None
    samples: float  # the samples behind the pseudo-gradient
    work: Work | None  # added to the ledger, times the sender's share; None if no pseudo-gradient is sent


class Request(NamedTuple):
    """A request to average parts of the segment that is due at `tick`. The pseudo-gradients follow in one body."""

    tick: int
    offers: list[Offer]


class Reply(NamedTuple):
    """An island's version of a part, and the outer steps that lead to it. Their encoded means follow in one body."""

    stamp: Stamp | None
    means: list[Mean]  # from the asker's version to `stamp`

    def as_json(self) -> list[Any]:
        return [self.stamp, [[*x.result, x.message is not None, x.ledger[:2], x.checksum] for x in self.means]]

    @property
    def messages(self) -> list[np.ndarray]:
        """The encoded mean pseudo-gradients that make up the reply's body."""
        return [mean.message for mean in self.means if mean.message is not None]


def reply_to(part: Part, theirs: Stamp | None) -> Reply:
    """Build the reply with the outer steps that lead from a peer's version of a part to ours."""
    return Reply(part.stamp, part.means_since(version_or_none(theirs)))


def is_tick(raw: Any) -> TypeGuard[int]:
    """Return whether a value from a peer is a valid position in the outer steps' schedule."""
    return isinstance(raw, int) and is_incarnation(raw + 1)


def parse_outer_status(head: Head) -> OuterStatus | None:
    """Parse a peer's DiLoCo status from a header; None if the peer does not take part."""
    match head.get("outer"):
        case [tick, [weight, norm, is_unusual], peak, list() as lacking, list() as fetching, num_peers, digest]:
            if is_tick(tick) and is_weight(weight) and all(map(is_count, (norm, peak, num_peers))):
                report = Report(weight, norm, is_unusual is True)
                return OuterStatus(
                    tick, report, peak, lacking, fetching, num_peers, digest if isinstance(digest, int) else None
                )
    return None


def parse_request(head: Head, num_rows: int) -> Request:
    """Parse a peer's request to average pseudo-gradients, for a segment of `num_rows` parts."""
    match head.get("request"):
        case [tick, list() as raw] if is_tick(tick):
            offers = [_parse_offer(offer, num_rows) for offer in raw]
            if len({offer.row for offer in offers}) == len(offers):
                return Request(tick, offers)
    raise LinkError(f"a request must have a tick and distinct rows, got {printable(head.get('request'))}")


def _parse_offer(raw: Any, num_rows: int) -> Offer:
    """Parse the description of one part's pseudo-gradient."""
    match raw:
        case [int() as row, stamp, samples, work] if 0 <= row < num_rows and is_count(samples):
            return Offer(row, parse_stamp(stamp), samples, None if work is None else _parse_sample_counts(work))
    raise LinkError(f"an offer must have one of {num_rows} rows, a stamp, a count and work, got {printable(raw)}")


def parse_stamp(raw: Any) -> Stamp | None:
    """Parse a peer's version stamp of a part; None if the peer lacks the part."""
    match raw:
        case None:
            return None
        case [tick, int() as digest, work, owner] if is_tick(tick) and is_count(work):
            if owner == "" or is_island(owner):
                return Stamp(tick, digest, work, owner)
    raise LinkError(f"a stamp must have a tick, a digest, a count and a name, got {printable(raw)}")


def parse_ledger(raw: Any) -> Ledger:
    """Parse a part's sample counts and receipts, by island."""
    match raw:
        case [work, dict() as receipts, *rest] if len(receipts) <= MOST_NAMES and all(map(is_island, receipts)):
            receipts = {name: _parse_receipt(receipt) for name, receipt in receipts.items()}
            return Ledger(_parse_sample_counts(work), receipts, _parse_sample_counts(rest[0]) if rest else {})
    raise LinkError(f"a ledger must have work and receipts by name, got {printable(raw)}")


def _parse_sample_counts(raw: Any) -> Work:
    has_names = isinstance(raw, dict) and len(raw) <= MOST_NAMES and all(map(is_island, raw))
    if has_names and all(isinstance(samples, int | float) and is_count(abs(samples)) for samples in raw.values()):
        return raw
    raise LinkError(f"work must be numbers of samples by name, got {printable(raw)}")


def _parse_receipt(raw: Any) -> Receipt:
    """Parse the record that an island's pseudo-gradient was averaged or refused."""
    match raw:
        case [tick, weight, bool() as is_refused] if is_tick(tick) and is_weight(weight):
            return Receipt(tick, weight, is_refused)
    raise LinkError(f"a receipt must have a tick, a weight and a flag, got {printable(raw)}")


def parse_replies(raw: Any, asked: Sequence[Stamp | None], body: bytearray, message_bytes: int) -> list[Reply]:
    """Parse the outer steps that a peer has sent for each part, which begin at the versions in `asked`."""
    if not isinstance(raw, list) or len(raw) != len(asked):
        raise LinkError(f"an answer must have {len(asked)} replies, got {printable(raw)}")
    messages = [np.frombuffer(body, np.uint8, message_bytes, at).copy() for at in _message_offsets(body, message_bytes)]
    replies = [_parse_reply(reply, version_or_none(stamp), messages) for reply, stamp in zip(raw, asked, strict=True)]
    if messages:
        raise LinkError(f"an answer has {len(messages) * message_bytes} bytes more than its means")
    return replies


def parse_changes(request: Request, body: bytearray, message_bytes: int) -> dict[int, np.ndarray]:
    """Split a request's body into the encoded pseudo-gradient of each part."""
    rows = [offer.row for offer in request.offers if offer.work is not None]
    if len(body) != len(rows) * message_bytes:
        raise LinkError(f"{len(rows)} changes must have {len(rows) * message_bytes} bytes, got {len(body)}")
    return dict(zip(rows, np.frombuffer(body, np.uint8).reshape(len(rows), message_bytes), strict=True))


def _message_offsets(body: bytearray, message_bytes: int) -> range:
    """Return where each equally sized message begins in a body. Raises `LinkError` if the last is incomplete."""
    if len(body) % message_bytes:
        raise LinkError(f"means must have {message_bytes} bytes each, got {len(body)} in all")
    return range(0, len(body), message_bytes)


def _parse_reply(raw: Any, parent: Version | None, messages: list[np.ndarray]) -> Reply:
    """Parse one part's chain of outer steps, and pop their encoded means from the front of `messages`."""
    match raw:
        case [stamp, list() as steps]:
            stamp, means = parse_stamp(stamp), []
        case _:
            raise LinkError(f"a reply must have a stamp and means, got {printable(raw)}")
    for step in steps:
        match step:
            case [int() as tick, int() as digest, bool() as has_message, ledger, int() | None as checksum] if (
                parent and tick > parent[0]
            ):
                if has_message and not messages:
                    raise LinkError("an answer has fewer bytes than its means")
                message = messages.pop(0) if has_message else None
                means.append(Mean(parent, (tick, digest), message, parse_ledger(ledger), checksum))
                parent = tick, digest
            case _:
                raise LinkError(f"a mean must lead to a later version than {parent}, got {printable(step)}")
    if means and parent != version_or_none(stamp):
        raise LinkError(f"means must end at the version of their stamp, {printable(stamp)}, got {parent}")
    return Reply(stamp, means)
