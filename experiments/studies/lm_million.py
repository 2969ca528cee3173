"""E: do the arms keep their order with a million parameters, at the learning rates of the small model?

    python -m experiments.sweep experiments/studies/lm_million.py --out experiments/results/lm_million.csv

The decoder of `configs/lm_1m.py`, four arms of `lm_frontier.py` with eight workers, 800 steps, two seeds. Nothing is
tuned: each arm uses its learning rate from the results of `lm_frontier.py`.
"""

from crossover_jax.trainer.configs import lm_1m
from experiments.studies.lm_frontier import get_study as frontier
from experiments.studies.study import Study

ARMS = ("allreduce", "three rounds in int8 corrected", "DiLoCo 16", "gossip outer 16 three rounds in int8")


def get_study() -> Study:
    study = frontier()
    study.config.model, study.config.steps = lm_1m.get_config().model, 800
    return study._replace(arms={name: study.arms[name] for name in ARMS}, rates_of="lm_frontier", seeds=2)
