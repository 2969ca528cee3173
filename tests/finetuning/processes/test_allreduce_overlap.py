"""In two processes with FSDP, a language model takes the same steps with an overlapped AllReduce as with a blocking."""

import json
import os
import subprocess
import sys

import pytest

from crossover_jax.trainer.launch import job
from tests.finetuning.language import tiny

# The trainer's loop would stop at a gradient that is not finite, so this calls its step.
PROGRAM = """
import dataclasses, json, sys
import jax, numpy as np
jax.distributed.initialize(sys.argv[1], 2, int(sys.argv[3]), cluster_detection_method="deactivate")
from crossover_jax import trainer
from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.configs.config import derive
from crossover_jax.trainer.core.program import build_program, first_state, place_workers
from crossover_jax.trainer.settings.optimizer import with_optimizer
from crossover_jax.trainer.settings.request import make_request

config = with_optimizer(make_request(trainer.load_config("finetune", **json.loads(sys.argv[2]))), num_workers=2)
task, mesh = tasks.make_task(config), place_workers(config, jax.devices())

def scaled_loss(variables, batch, **keys):
    result = task.loss(variables, batch[0], **keys)
    return result._replace(value=result.value * batch[1])

def train(overlap):
    plan = derive(config, {"allreduce.overlap": overlap})
    program = build_program(plan, dataclasses.replace(task, loss=scaled_loss), mesh, 3)
    state, frozen = first_state(program, mesh), program.place_frozen()
    for step in range(3):
        rows = task.train_data.read(np.arange(8) + 8 * (2 * step + jax.process_index()), None)
        scale = np.ones((8, 1), np.float32)
        if step == jax.process_index() == 1:
            scale[0] = np.nan
        batch = program.place_batch([jax.tree.map(lambda x: x[None], (rows, scale))])
        arguments = (state, batch, program.place_step(step), frozen)
        if step == 0:
            assert ("always_true" in str(program.step.trace(*arguments).jaxpr)) == overlap
        state, metrics = jax.block_until_ready(program.step(*arguments))
        params, metrics = processes.fetch((state.params, metrics))
        yield np.concatenate([x.reshape(2, -1) for x in jax.tree.leaves(params)], 1), metrics

overlapped, blocking = list(train(True)), list(train(False))
jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-5, atol=1e-6), overlapped, blocking)
(first, metrics), (skipped, _), (last, _) = overlapped
assert metrics["weight"][0] != metrics["weight"][1] and metrics["grad_norm"].min() > 2 * config.clip_norm, metrics
assert (first == skipped).all() and (last[0] == last[1]).all() and abs(last - first).max() > 1e-3
print("largest difference", abs(last - blocking[-1][0]).max())
"""


@pytest.mark.slow
@pytest.mark.parametrize("micro_batches", [1, 4])
@pytest.mark.parametrize("lora_rank", [0, 2])
def test_with_clipping_tied_embeddings_unequal_tokens_and_a_skipped_step(lora_rank, micro_batches, tmp_path):
    with open(tmp_path / "chat.jsonl", "w") as file:
        for n in range(120):
            messages = [{"role": "user", "content": f"Raise {n}"}, {"role": "assistant", "content": str(n ** (n % 9))}]
            print(json.dumps({"messages": messages}), file=file)
    keys = {"model.name": str(tiny.write("plain", tmp_path / "model")), "dataset.data_dir": file.name}
    keys |= {"algorithm": "allreduce", "num_workers": 2, "inner.fsdp": 2, "batch_size": 16, "eval_batch_size": 16}
    keys |= {"optimizer": "sgd", "clip_norm": 0.02, "schedule.learning_rate": 10.0, "schedule.warmup": 0.0}
    keys |= {"micro_batches": micro_batches, "dataset.sequence": 64, "steps": 3, "schedule.decay": "constant"}
    if lora_rank:
        keys["lora.rank"] = lora_rank
    environment = os.environ | {
        "JAX_PLATFORMS": "cpu",
        "JAX_NUM_CPU_DEVICES": "2",
        "CROSSOVER_JAX_CACHE": str(tmp_path),
    }
    command = [sys.executable, "-c", PROGRAM, f"127.0.0.1:{job.free_port()}", json.dumps(keys)]
    started = [subprocess.Popen([*command, index], env=environment) for index in "01"]
    try:
        assert [process.wait(timeout=900) for process in started] == [0, 0]
    finally:
        for process in started:
            process.kill()
            process.wait()
