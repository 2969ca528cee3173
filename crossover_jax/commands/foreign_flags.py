"""Suggests our equivalents for the flags of other trainers: torchvision, timm, SGP and Hugging Face.

Those flags are not accepted as aliases, because many of them use other units.
"""

import difflib
from collections.abc import Iterable

from crossover_jax._base.extensions import INSTALLED
from crossover_jax.commands.plain_flags import format_flag

# Our config key -> other trainers' names for it, separated by spaces.
_NAMES_BY_KEY = {
    "schedule.learning_rate": "lr learning_rate base_lr max_lr peak_lr",
    "schedule.warmup": "warmup_steps warmup_ratio warmup_epochs lr_warmup_epochs num_warmup_steps",
    "schedule.decay": "sched schedule scheduler lr_scheduler lr_scheduler_type lr_schedule lr_step_size lr_gamma",
    "schedule.cosine.end": "min_lr lr_min",
    "relative": "differences",
    "num_workers": "workers n_workers nodes num_nodes world_size",
    "batch_size": "b bs batch global_batch_size train_batch_size per_device_train_batch_size",
    "eval_batch_size": "validation_batch_size per_device_eval_batch_size",
    "micro_batches": "gradient_accumulation_steps accumulate_grad_batches grad_accum_steps",
    "epochs": "epoch num_epochs max_epochs num_train_epochs",
    "steps": "num_steps max_steps max_iters train_steps max_train_steps",
    "clip_norm": "clip grad_clip clip_grad clip_grad_norm max_grad_norm",
    "label_smoothing": "smoothing label_smoothing_factor",
    "log_every": "print_freq log_interval logging_steps",
    "eval_every": "eval_steps eval_interval",
    "checkpoint.every": "save_steps checkpointing_steps recovery_interval",
    "checkpoint.keep": "save_total_limit checkpoint_hist",
    "seed": "random_seed",
    "optimizer": "opt optim",
    "algorithm": "algo",
    "model.name": "arch model_name model_name_or_path",
    "dataset.name": "dataset",
    "dataset.data_dir": "dataset_dir",
    "dataset.eval_data": "validation_file validation_dir",
    "dataset.eval_split": "val_split",
    "dataset.sequence": "seq_len max_length max_seq_length block_size",
    "dataset.num_threads": "j num_dataloader_workers dataloader_num_workers preprocessing_num_workers",
    **{key: names for each in INSTALLED if each.flags for key, names in each.read(each.flags).FOREIGN.items()},
}
# Our config key -> a note on its meaning, which is appended to the suggestion.
_REMARKS = {
    "schedule.warmup": ", a fraction of all steps",
    "schedule.cosine.end": ", a fraction of --lr",
    "num_workers": " for copies of the model, or --config.dataset.num_threads for data loaders",
    "batch_size": ", of all workers together",
    "eval_every": ", in epochs",
}
# A complete suggestion -> the other trainers' flags that get it.
_NAMES_BY_ADVICE = {
    "--workdir": "output_dir output out_dir checkpoint_dir save_dir log_dir logdir",
    "--workdir=DIR with the run's other flags: a run in DIR is resumed": "resume resume_from_checkpoint start_epoch",
    "`crossover-jax train --dry_run`, which prints the settings": "print_config show_config dryrun dry_run",
    "`crossover-jax eval RUN`": "test_only eval_only evaluate do_eval",
    "--weight_decay": "wd",
    "--segments": "num_segments",
    "--peers": "peers_per_itr_schedule",
    "--data": "data_path train_file train_dir",
    "--dataset=NAME for TFDS, or --data=hf://datasets/OWNER/NAME": "dataset_name",
    "--model with a folder or a name on the Hub, such as microsoft/resnet-50": "pretrained weights initial_checkpoint",
    "--algorithm=allreduce": "all_reduce",
    "--algorithm=sgp": "push_sum",
    "--algorithm=crossover_overlap": "overlap",
    "--algorithm=gossip --config.gossip.topology=NAME": "graph_type topology",
    "--config.model.options.dtype=bfloat16": "amp fp16 bf16",
    "--config.model.options.remat, for a language model": "grad_checkpointing gradient_checkpointing",
    "--config.dataset.augment=False": "no_aug",
    "--coordinator": "dist_url master_addr master_port",
    "--wandb": "report_to log_wandb with_tracking",
}
FOREIGN_KEYS = {name: key for key, names in _NAMES_BY_KEY.items() for name in names.split()}
_ADVICE = {name: advice for advice, names in _NAMES_BY_ADVICE.items() for name in names.split()}


def advise_on_foreign_name(name: str) -> str:
    """Return the end of an error that says what we call another trainer's flag, or "" for an unknown name.

    >>> advise_on_foreign_name("warmup_epochs")
    '; write --warmup, a fraction of all steps'
    """
    if key := FOREIGN_KEYS.get(name):
        return f"; write {format_flag(key)}{_REMARKS.get(key, '')}"
    return f"; write {_ADVICE[name]}" if name in _ADVICE else ""


def suggest_similar_flag(name: str, flags: Iterable[str]) -> str:
    """Return the end of an error that names the flag of which `name` may be a misspelling, or ""."""
    names = [flag.removeprefix("--") for flag in flags]
    similar = difflib.get_close_matches(name, names, n=1, cutoff=0.75)
    return f"; did you mean --{similar[0]}?" if similar else ""
