"""A user's program for a local Ray, run in its folder: `ray_driver.py WORKERS TRIAL...`.

For each trial it writes Ray's reports to TRIAL.jsonl, and Ray's result to TRIAL.json.
"""

import json
import os
import pathlib
import signal
import socket
import sys
import threading
import time

import jax
import jax.numpy as jnp
import numpy as np
import ray
import ray.cluster_utils
import ray.train

from crossover_jax import trainer

KEYS = {"steps": 40, "batch_size": 32, "log_every": 10, "eval_every": 100.0, "checkpoint": {"every": 10, "keep": 1}}
STORE_BYTES = 100_000_000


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


def fit(name, num_workers, keys=None, *, max_failures=0, use_gpu=False, **hooks):
    result = trainer.ray_trainer(
        trainer.load_config(task=make_task, **KEYS | (keys or {})),
        scaling_config=ray.train.ScalingConfig(num_workers=num_workers, use_gpu=use_gpu),
        run_config=ray.train.RunConfig(
            name=name,
            storage_path=os.getcwd(),
            failure_config=ray.train.FailureConfig(max_failures=max_failures),
            callbacks=[Recorder(os.path.abspath(f"{name}.jsonl"))],
        ),
        **hooks,
    ).fit()
    pathlib.Path(f"{name}.json").write_text(json.dumps({"metrics": result.metrics, "path": result.checkpoint.path}))


def has_notice():
    return ray.train.get_preemption_info() is not None


def undisturbed(name, num_workers):
    fit(name, num_workers, should_stop=has_notice)


def signalled(name, num_workers):
    """The last worker gets the signal `name` once, at step 25."""
    was_hit = pathlib.Path(f"{name}.hit")

    def on_step(step):
        if jax.process_index() == num_workers - 1 and step.number == 25 and not was_hit.exists():
            was_hit.touch()
            os.kill(os.getpid(), signal.Signals[name])
            time.sleep(3)  # JAX looks for SIGTERM once a second

    fit(name, num_workers, max_failures=1, on_step=on_step)


def on_gpus(name, num_workers):
    """Another job has the first GPU. Each worker writes what it was given, and what CUDA would see."""
    other_job = ray.remote(num_gpus=1, num_cpus=0)(type("OtherJob", (), {"wait": lambda self: None})).remote()
    ray.get(other_job.wait.remote())
    array = jnp.ones(2)  # unpickling it starts JAX

    def on_step(step):
        seen = {"reserved": ray.get_gpu_ids(), "visible": os.environ["CUDA_VISIBLE_DEVICES"], "size": array.size}
        pathlib.Path(f"gpus-{jax.process_index()}.json").write_text(json.dumps(seen))

    fit(name, num_workers, {"steps": 10}, use_gpu=True, on_step=on_step)


def many_records(name, num_workers):
    fit(name, num_workers, {"steps": 100, "log_every": 1, "eval_every": 1.25, "checkpoint": {"every": 100}})


def drain(node_id, seconds):
    reason = ray.core.generated.autoscaler_pb2.DRAIN_NODE_REASON_PREEMPTION
    deadline_ms = int(1000 * (time.time() + seconds))
    ray._raylet.GcsClient(address=CLUSTER.gcs_address).drain_node(node_id, reason, "spot", deadline_ms)


def preempted(name, num_workers):
    """The last worker's node is drained at step 5, and lost once the run has saved. Until then steps are slow."""
    notice, lost = pathlib.Path(f"{name}.notice"), pathlib.Path(f"{name}.lost")

    def on_step(step):
        if jax.process_index() == num_workers - 1 and step.number == 5 and not notice.exists():
            notice.with_suffix(".new").write_text(ray.get_runtime_context().get_node_id())
            notice.with_suffix(".new").rename(notice)
        if not lost.exists():
            time.sleep(0.5)

    def take_node_away():
        while not notice.exists():
            time.sleep(0.1)
        node_id = notice.read_text()
        drain(node_id, seconds=600)
        reports = pathlib.Path(f"{name}.jsonl")
        patience = time.monotonic() + 60
        while time.monotonic() < patience and (not reports.exists() or reports.read_text().count("checkpoint_") < 2):
            time.sleep(0.1)
        time.sleep(6)  # in which a second save would come
        drain(node_id, seconds=0)  # Ray takes a node that dies before its deadline for a failure
        [node] = [node for node in CLUSTER.worker_nodes if node.node_id == node_id]
        CLUSTER.remove_node(node, allow_graceful=False)
        lost.touch()

    threading.Thread(target=take_node_away, daemon=True).start()
    should_stop = has_notice if name == "stopped" else None
    fit(name, num_workers, {"steps": 400, "checkpoint": {"every": 400}}, on_step=on_step, should_stop=should_stop)


TRIALS = {
    "undisturbed": undisturbed,
    "SIGKILL": signalled,
    "SIGTERM": signalled,
    "gpus": on_gpus,
    "records": many_records,
    "preempted": preempted,
    "stopped": preempted,
}

if __name__ == "__main__":
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "Ray probes the addresses of clouds"
    jax.config.update("jax_platforms", "cpu")  # JAX_PLATFORMS is for the workers
    np.save("examples.npy", np.random.default_rng(0).normal(size=(1024, 16)))
    num_workers, names = int(sys.argv[1]), sys.argv[2:]
    if TRIALS[names[0]] is preempted:
        CLUSTER = ray.cluster_utils.Cluster()
        for num_cpus in [0] + [1] * (num_workers + len(names)):  # the head, a node for each worker, and spares
            CLUSTER.add_node(num_cpus=num_cpus, object_store_memory=STORE_BYTES, include_dashboard=False)
        ray.init(address=CLUSTER.address)
    else:
        ray.init(address="local", num_cpus=2, num_gpus=3, include_dashboard=False, object_store_memory=STORE_BYTES)
    for name in names:
        TRIALS[name](name, num_workers)
    os._exit(0)  # Ray's own shutdown of several nodes may fail. Its processes end with the namespace
