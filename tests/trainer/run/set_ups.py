"""Tracing and lowering take half of a small run, so runs with equal settings can share them."""

import contextlib
import dataclasses
import json

import pytest

from crossover_jax.trainer import train
from crossover_jax.trainer.settings.checks import as_json


@contextlib.contextmanager
def share_set_ups(jobs=None):
    """Let runs in this context reuse the programs and task of an earlier run with the same config and workers.

    Only for tests of what follows the set-up: a resume that stands for a new process belongs outside. Blocks with the
    same dict `jobs` share too.
    """
    jobs = {} if jobs is None else jobs
    set_up = train.set_up

    def set_up_once(config, task, workers):
        key = json.dumps(as_json(config), sort_keys=True), workers
        if key not in jobs:
            jobs[key] = set_up(config, task, workers)
        return dataclasses.replace(jobs[key], config=config)  # a copy, because a run counts its rollbacks there

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(train, "set_up", set_up_once)
        yield
