"""A small decoder in MaxText on the bytes of Python's standard library: with gossip, and in two ways without.

Further arguments are MaxText's. The metrics go to FOLDER/process-0/metrics.jsonl.
"""

import os

os.environ["DECOUPLE_GCLOUD"] = "TRUE"  # MaxText then calls no service of Google Cloud

import argparse
import pathlib
import sys
import sysconfig

import jax
import maxtext
import maxtext_crossover
import numpy as np
import pyarrow.parquet
from absl import app
from maxtext.trainers.pre_train import train

STEPS, BATCH, LENGTH, EVAL_STEPS = 600, 32, 64, 32
SETTINGS = f"""
    run_name=text hardware=cpu skip_jax_distributed_system=true jax_cache_dir= enable_tensorboard=false
    enable_goodput_recording=false monitor_goodput=false log_config=false attention=dot_product dtype=float32
    base_emb_dim=64 base_mlp_dim=128 base_num_decoder_layers=2 base_num_query_heads=2 base_num_kv_heads=2 head_dim=32
    vocab_size=256 max_target_length={LENGTH} max_prefill_predict_length=8 remat_policy=none sharding_tolerance=1
    dataset_type=grain grain_file_type=parquet grain_worker_count=0 grain_worker_count_eval=0 packing=false
    tokenize_train_data=false tokenize_eval_data=false learning_rate=1e-2 checkpoint_period=200
    steps={STEPS} eval_start_step=199 eval_interval=200 eval_steps={EVAL_STEPS}
"""


def write_data(folder: pathlib.Path, seed: int) -> list[str]:
    """Write a file of sequences per process, and return the settings that name them. Every tenth source is held out."""
    files = sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
    training = [file for i, file in enumerate(files) if i % 10]
    for name, part, steps, order in ("train", training, STEPS, seed + 1), ("eval", files[::10], EVAL_STEPS, 0):
        text = np.frombuffer(b"".join(file.read_bytes() for file in part), np.uint8)
        starts = np.random.default_rng(order).integers(0, len(text) - LENGTH, (steps * BATCH, 1))
        for i, rows in enumerate(np.split(text[starts + np.arange(LENGTH)].astype(np.int32), jax.process_count())):
            pyarrow.parquet.write_table(pyarrow.table({"text": rows.tolist()}), folder / f"{name}-{i}.parquet")
    return [f"grain_{name}_files={folder}/{name}-*.parquet" for name in ("train", "eval")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=lambda name: pathlib.Path(name).absolute())
    parser.add_argument("--exchange", choices=["gossip", "allreduce", "none"], default="gossip")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--process", nargs=3, metavar=("HOST:PORT", "COUNT", "INDEX"), help="one of several")
    args, others = parser.parse_known_args()
    if args.process:
        address, count, index = args.process
        jax.distributed.initialize(address, int(count), int(index), cluster_detection_method="deactivate")
    data = args.folder / f"process-{jax.process_index()}"
    data.mkdir(parents=True, exist_ok=True)
    tokenizer = pathlib.Path(maxtext.__file__).parent / "assets/tokenizers/tokenizer.llama2"  # read for its padding
    settings = [*SETTINGS.split(), *write_data(data, args.seed), f"tokenizer_path={tokenizer}"]
    settings += [f"base_output_directory={args.folder}", f"metrics_file={data}/metrics.jsonl"]
    settings += [f"init_weights_seed={args.seed}", f"per_device_batch_size={BATCH / jax.device_count()}"]
    settings += [f"ici_{'data' if args.exchange == 'allreduce' else 'diloco'}_parallelism={args.workers}"]
    settings = list({word.partition("=")[0]: word for word in [*settings, *others]}.values())
    if args.exchange == "none":
        maxtext_crossover.get_gossip_optimizer = lambda *args, mesh: maxtext_crossover.get_optimizer(*args, mesh)
        maxtext_crossover.is_corrected = lambda config: False
    if args.exchange == "allreduce":
        app.run(train.main, [sys.argv[0], *settings])
    else:
        maxtext_crossover.main(settings)


if __name__ == "__main__":
    main()
