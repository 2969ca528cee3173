"""The presets of runs on --data."""
