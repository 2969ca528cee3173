"""A run's output: progress, metrics, curves and reports."""
