"""What a run tells: progress, metrics, curves, reports."""
