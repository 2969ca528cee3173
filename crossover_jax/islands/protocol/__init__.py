"""The fields that every message carries, their validation, and what an island records of them.

Terms, which all of `islands` uses:
  head: the JSON header of a message. A conversation is a request with all messages that follow from it.
  life: one start of an island's process, "name@incarnation". A later start has a higher incarnation number.
  clock, counts: the samples that each life has trained on, or "delivered". Their total drives the schedules.
  founder: the island that begins the run from the seed. A donor is one that gives its state to another.
  branch: a training history that began at the seed or at a checkpoint. Only related branches are averaged.
  caller: a peer that connects to this island, but cannot be dialled, as behind a NAT.
  terms: the settings that must be equal on all islands.
"""
