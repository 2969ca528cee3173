"""D: do differences last? Models of `lm_frontier.py` are trained further on another text, all with plain AdamW.

    python -m experiments.data.prepare gcide --data_dir data
    python -m experiments.sweep experiments/studies/lm_after.py --out experiments/results/lm_after.csv

Four arms of `lm_frontier.py` are trained again, with their learning rates from its results. Then one worker continues
from the averaged model: 800 steps of 4096 bytes of an English dictionary, with a new AdamW state, one learning rate for
all, and three seeds. Rows of stage "before" give a model's result on the first text.
"""

from crossover_jax.trainer.configs import lm
from experiments.studies.lm_frontier import CROSSOVER
from experiments.studies.lm_frontier import get_study as frontier
from experiments.studies.study import Arm, Study

ARMS = ("allreduce", "three rounds in int8 corrected", "DiLoCo 16", "gossip outer 16 three rounds in int8")
LEARNING_RATE = 0.008


def get_study() -> Study:
    before = frontier()
    before = before._replace(arms={name: before.arms[name] for name in ARMS}, rates_of="lm_frontier", curve=1)
    config = lm.get_config()
    config.dataset.data_dir, config.dataset.eval_split = "data/gcide.txt", before.config.dataset.eval_split
    config.checkpoint.every = None
    alone = Arm("after", {"algorithm": "alone", "num_workers": 1, **CROSSOVER})
    return Study(config, dict.fromkeys(ARMS, alone), learning_rates=(LEARNING_RATE,), seeds=3, before=before)
