"""Declares the flag `--lora`. Every start of `crossover-jax` reads this file by itself, so it imports only the core."""

from crossover_jax.commands.declaration import Flag

PLAIN = (Flag("--lora", "RANK", "train LoRA adapters of this rank, not all weights", keys=("lora.rank",)),)
FOREIGN = {"lora.rank": "lora_r lora_rank"}
