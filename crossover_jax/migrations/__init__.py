"""Converts what earlier releases have stored to today's form. No other module knows an earlier release.

Each migration is a pure function, and runs once, where the data are read. It changes no file, and leaves today's data
as they are.
"""
