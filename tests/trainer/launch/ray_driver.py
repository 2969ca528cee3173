"""A user's program for a local Ray, run in its folder. It writes what Ray reported to NAME.json for each trial."""

import json
import os
import pathlib
import signal
import socket
import sys
import time

import jax
import numpy as np
import ray
import ray.train

from crossover_jax import trainer


def make_task():
    x = np.load("examples.npy")
    return trainer.Task(
        init=lambda key: {"slope": jax.random.normal(key, (16,))},
        loss=lambda variables, batch, key, train: (batch[0] @ variables.params["slope"] - batch[1]) ** 2,
        train_data=(x, x.sum(1)),
        eval_data=(x[:64], x[:64].sum(1)),
    )


class Recorder(ray.train.UserCallback):
    def __init__(self, path):
        self.path = path

    def after_report(self, run_context, metrics, checkpoint):
        with open(self.path, "a") as file:
            print(json.dumps(metrics[0]), file=file)


def fit(name, num_workers):
    """If `name` is that of a signal, the last worker gets it once, at step 25."""
    was_hit = pathlib.Path(f"{name}.hit")

    def on_step(step):
        is_victim = name.startswith("SIG") and jax.process_index() == num_workers - 1
        if is_victim and step.number == 25 and not was_hit.exists():
            was_hit.touch()
            os.kill(os.getpid(), signal.Signals[name])
            time.sleep(3)  # JAX looks for SIGTERM once a second

    keys = {"steps": 40, "batch_size": 32, "log_every": 10, "eval_every": 100.0, "checkpoint": {"every": 10, "keep": 1}}
    result = trainer.ray_trainer(
        trainer.load_config(task=make_task, **keys),
        scaling_config=ray.train.ScalingConfig(num_workers=num_workers),
        run_config=ray.train.RunConfig(
            name=name,
            storage_path=os.getcwd(),
            failure_config=ray.train.FailureConfig(max_failures=int(name.startswith("SIG"))),
            callbacks=[Recorder(os.path.abspath(f"{name}.jsonl"))],
        ),
        on_step=on_step,
        should_stop=(lambda: ray.train.get_preemption_info() is not None) if name == "undisturbed" else None,
    ).fit()
    pathlib.Path(f"{name}.json").write_text(json.dumps({"metrics": result.metrics, "path": result.checkpoint.path}))


if __name__ == "__main__":
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "Ray probes the addresses of clouds"
    np.save("examples.npy", np.random.default_rng(0).normal(size=(1024, 16)))
    ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=100_000_000)
    for name in sys.argv[2:]:
        fit(name, int(sys.argv[1]))
