"""What every message says, and what an island keeps of it: the clock, the branch of its state, its links."""
