"""`large.py` with the paper's optimizer: does gossip beat AllReduce with LARS, if both have their best warm-up?

    python -m experiments.sweep experiments/studies/large_lars.py --out large_lars.csv

The problem of `lars.py`, with batches of 2048 examples, 8 workers and trust ratios from each worker's own norms.
Learning rates are in steps of √2, because LARS is at the edge of what it tolerates.
"""

from experiments.studies import lars
from experiments.studies.large import arms_of
from experiments.studies.study import Study
from experiments.studies.workers import BATCH


def get_study() -> Study:
    rates = (2.0, 2.8, 4.0, 5.7, 8.0, 11.3)
    return Study(lars.get_study().config, arms_of(f"batch {BATCH}"), learning_rates=rates, seeds=20)
