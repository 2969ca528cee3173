"""Which model fits which GPUs: `preflight` with default flags on the shapes of Llama 3. Compiled, not run.

    python -m benchmarks.which_gpu smallest    # for each model and method, ever larger GPUs until it fits
    python -m benchmarks.which_gpu layouts     # some usual runs

It needs the extra `preflight-gpu`, no GPU and no network. `--only=8B` takes the cases whose names contain that text.
"""

import argparse
import contextlib
import csv
import json
import pathlib
import pkgutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import ml_collections

from crossover_jax.finetuning.huggingface import tokenizer
from crossover_jax.trainer.hardware.compile_only import gpu_devices
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.planning.verdicts import PHASES
from crossover_jax.trainer.preflight import DoesNotFit, preflight
from crossover_jax.trainer.settings.loading import load_config

FIELDS = ("num_hidden_layers", "hidden_size", "intermediate_size", "num_attention_heads", "tie_word_embeddings")
MODELS = {
    "1B": (16, 2048, 8192, 32, True),
    "8B": (32, 4096, 14336, 32, False),
    "70B": (80, 8192, 28672, 64, False),
}
METHODS = {"nf4": {"lora": 16, "model.options.quantize": "nf4"}, "LoRA": {"lora": 16}, "full": {}}
TOPOLOGIES = (
    "t4",
    "l4",
    "rtx4090",
    "a100-40gb",
    "l40s",
    "h100",
    "h200",
    "h100:2",
    "h100:4",
    "h100:8",
    "h100:2x8",
    "h100:4x8",
)


class Case(NamedTuple):
    model: str
    method: str
    topology: str
    sequence: int = 1024
    island: bool = False

    def __str__(self) -> str:
        return f"{self.model} {self.method} {self.topology} {self.sequence}{' island' if self.island else ''}"


LAYOUTS = (
    Case("8B", "full", "h100:1x8"),
    Case("8B", "full", "h100:4x8"),
    Case("70B", "LoRA", "h100:1x8"),
    Case("8B", "LoRA", "rtx4090:1x1"),
    Case("8B", "LoRA", "rtx4090:1x1", island=True),
    Case("8B", "LoRA", "h100:1x1", sequence=32768),
)


def write_model(folder: pathlib.Path, model: str, **changes: Any) -> pathlib.Path:
    """A model's folder without weights, which is all that `preflight` reads."""
    fields = {
        "model_type": "llama",
        **dict(zip(FIELDS, MODELS[model], strict=True)),
        "num_key_value_heads": 8,
        "vocab_size": 128_256,
        "max_position_embeddings": 131_072,
        "eos_token_id": 256,
        "torch_dtype": "bfloat16",
    }
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps(fields | changes))
    tokenizer.of_bytes().save(folder)
    return folder


def config_of(case: Case, folder: pathlib.Path) -> ml_collections.ConfigDict:
    """The default config of a case, with its model and some text in `folder`."""
    model = write_model(folder / case.model, case.model)
    text = folder / "text.jsonl"
    text.write_text("".join(json.dumps({"text": f"{number:09} " * 50}) + "\n" for number in range(1000)))
    # With `steps`, the batch is not fitted to this made-up text.
    return load_config(
        model=model, data=text, steps=1000, **METHODS[case.method], **{"dataset.sequence": case.sequence}
    )


def measure(case: Case, folder: pathlib.Path) -> dict[str, Any]:
    """A row of the table; sizes in GiB, and empty where the state alone is too large."""
    config = config_of(case, folder)
    examine = pkgutil.resolve_name("crossover_jax.islands.trainer.preflight:preflight") if case.island else preflight
    config.model.options.remat = True  # the table has the least that a run needs
    try:
        with contextlib.redirect_stdout(None):
            findings = examine(config, gpu_devices(case.topology))
    except DoesNotFit as error:
        findings = error.findings
    jax.clear_caches()
    sizes = {phase: findings.get(phase, {}).get("total_bytes_per_chip") for phase in PHASES}
    sizes["pool"] = findings["memory_bytes_per_chip"]
    sizes["host"] = findings["host_bytes"]
    sizes["checkpoint"] = findings["checkpoint_bytes"]
    gibibytes = {name: size and round(size / GIB, 1) for name, size in sizes.items()}
    return {"case": str(case), "fits": findings["fits"], **findings["layout"], **gibibytes}


def smallest(only: str, folder: pathlib.Path) -> Iterator[dict[str, Any]]:
    for model in MODELS:
        for method in METHODS:
            for case in (Case(model, method, topology) for topology in TOPOLOGIES):
                if only in str(case):
                    row = measure(case, folder)
                    yield row
                    if row["fits"]:
                        break


def layouts(only: str, folder: pathlib.Path) -> Iterator[dict[str, Any]]:
    return (measure(case, folder) for case in LAYOUTS if only in str(case))


def main(argv: Sequence[str]) -> None:
    tables = {"smallest": smallest, "layouts": layouts}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("table", choices=list(tables))
    parser.add_argument("--only", default="", help="text that a case's name must contain")
    args = parser.parse_args(argv)
    jax.config.update("jax_platforms", "cpu")
    writer = csv.writer(sys.stdout, lineterminator="\n")
    with tempfile.TemporaryDirectory() as folder:
        for number, row in enumerate(tables[args.table](args.only, pathlib.Path(folder))):
            if number == 0:
                writer.writerow(row)
            writer.writerow(row.values())
            sys.stdout.flush()


if __name__ == "__main__":
    main(sys.argv[1:])
