"""The shipped configs. `keys.py` declares every key."""
