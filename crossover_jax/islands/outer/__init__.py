"""Streaming DiLoCo between islands, with no coordinator. docs/protocol.md has its rules.

Terms:
  θ, fast: an island's local parameters, which its training loop updates.
  φ, slow: the global parameters, which only outer steps update. Every island holds the same bits of them.
  change: a pseudo-gradient, φ − θ. A mean is the weighted average of all islands' changes.
  segment: one of `Diloco.every` slices of the model. Segment `tick % every` is sent at each tick.
  part: a slice of a segment, which one island, its owner, averages in a round. `row` is its index in the segment.
  work: the samples, by island, that a set of parameters contains.
  tick: the position in the schedule, which the steps of the fastest island advance. A period is `every` ticks.
  stamp: a part's version (tick and hash), its total samples and its next owner, as sent to peers.
  receipt: the record, in a part's state, that an island's last change was averaged or refused.
  backlog: the updates of a part that the network thread has accepted, but the devices have not applied yet.

One outer step passes through these modules:
  1. Training loop (`exchange`): `schedule` says which segment is due, and `store` encodes its change on the devices.
  2. Network thread (`background`): `sender` takes each part to its owner, where `rounds` collects and averages.
  3. Network thread: `updates` validates the mean, and queues it in `replica`. `repairs` fetches what was missed.
  4. Training loop: `local` and `rows` decide how θ follows, and `store` runs the `programs` that update φ and θ.
"""
