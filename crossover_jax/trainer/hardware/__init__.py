"""Describes and configures accelerators, both real ones and compile-only ones for planning a run."""
