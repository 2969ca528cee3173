"""`Member`, which adds an island to a third-party training loop. It uses only the public methods of `Island`."""
