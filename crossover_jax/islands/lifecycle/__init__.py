"""How an island gets its first state, notices a stale one, and ends with the mean of all."""
