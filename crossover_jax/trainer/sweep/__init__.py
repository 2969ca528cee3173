"""Sweeps: a `grid` becomes `arms` and a `plan` of `cells`. The `runner` trains them; `results` and `page` show them.

An arm's `folders` are found by its settings and its `inputs`, which its cells `watch`.
"""
