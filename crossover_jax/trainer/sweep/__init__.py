"""Trains a grid of settings with several seeds, and compares the results.

An arm is one combination of settings, and a cell is one run of an arm. A `grid` is expanded to `arms` and a `plan` of
`cells`. The `runner` trains them; `results` and `page` show them.

An arm's `folders` are found by its settings and its `inputs`, which its cells `watch`.
"""
