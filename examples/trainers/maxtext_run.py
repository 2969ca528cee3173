"""A small decoder in MaxText, sharded over each island's devices, on a file of tokens that Grain reads."""

import os

os.environ["DECOUPLE_GCLOUD"] = "TRUE"  # MaxText then calls no service of Google Cloud

import itertools
import pathlib

import counting
import jax
import maxtext
import maxtext_adapter
import numpy as np
import pyarrow.parquet
from flax import nnx

from crossover_jax import islands

SETTINGS = f"""
    run_name=counting hardware=cpu skip_jax_distributed_system=true jax_cache_dir= enable_tensorboard=false
    enable_goodput_recording=false monitor_goodput=false log_config=false
    base_emb_dim=32 base_mlp_dim=64 base_num_decoder_layers=1 base_num_query_heads=2 base_num_kv_heads=2 head_dim=16
    vocab_size={counting.VOCABULARY} max_target_length={counting.LENGTH} max_prefill_predict_length=8
    attention=dot_product dtype=float32 per_device_batch_size={counting.BATCH / jax.device_count()}
    steps={counting.STEPS} learning_rate={counting.LEARNING_RATE} checkpoint_period={counting.SAVE_EVERY}
""".split()
DATA = "dataset_type=grain grain_file_type=parquet grain_worker_count=0 tokenize_train_data=false packing=false"


def train(member: islands.Member, folder: str) -> None:
    file = pathlib.Path(folder, "tokens.parquet")
    file.parent.mkdir(parents=True, exist_ok=True)
    rows = np.concatenate(list(itertools.islice(counting.batches(member.index, member.seed), 4 * counting.STEPS)))
    pyarrow.parquet.write_table(pyarrow.table({"text": rows.tolist()}), file)
    tokenizer = pathlib.Path(maxtext.__file__).parent / "assets/tokenizers/tokenizer.llama2"  # read for its padding
    paths = [f"base_output_directory={folder}", f"grain_train_files={file}", f"tokenizer_path={tokenizer}"]
    maxtext_adapter.main(member, [*SETTINGS, *DATA.split(), *paths])


def load(folder: str) -> tuple[nnx.State, counting.Logits]:
    saved = pathlib.Path(folder, "counting/checkpoints")
    last = max(int(path.name) for path in saved.iterdir() if path.name.isdigit())
    paths = [f"base_output_directory={folder}", f"load_parameters_path={saved}/{last}/items"]
    model, _ = maxtext.from_pretrained(maxtext.pyconfig.initialize(["", *SETTINGS, *paths]))
    positions = np.tile(np.arange(counting.LENGTH), (counting.BATCH, 1))
    logits = nnx.jit(lambda model, tokens: model(tokens, jax.numpy.asarray(positions), enable_dropout=False))
    return nnx.state(model, nnx.Param), lambda tokens: logits(model, tokens)


if __name__ == "__main__":
    counting.main(train, load)
