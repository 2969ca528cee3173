"""The shipped configs. `default.py` has every key."""
