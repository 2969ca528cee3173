"""Sweeps: a `grid` becomes `arms` and a `plan` of `cells`. The `runner` trains them; `results` and `page` show them."""
