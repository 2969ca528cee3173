"""Builds the tasks: next-token prediction in `language.py`, and classification in `images/`."""
