"""Gossip between islands: two at a time average one segment of their parameters.

One exchange passes through these modules:
  1. Training loop (`exchange`): `payload` packs, that is encodes, the segments. Such a snapshot is a publication.
  2. Network thread: `peers` chooses a peer for each segment, or `sweep` does for a large model.
  3. Network thread: `node` swaps the segment. `ledger` makes that a transaction, so both sides apply it or neither.
  4. Training loop: `payload` adds fraction × (theirs − mine) to the parameters.
"""
