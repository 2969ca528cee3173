"""Brings what islands of earlier releases stored into today's form."""

from collections.abc import Mapping
from typing import Any


def migrate_outer_record(record: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the JSON record of an `OuterState`.

    0.8 stored no baseline of the pseudo-gradient's norm. With 0, the stored peak bounds outliers, as it did then.
    """
    return {"usual_norm": 0.0, **record}
