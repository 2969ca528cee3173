"""`crossover-jax generate`: streams a language model's answer to a prompt."""

import argparse
import contextlib
import dataclasses
import math
import os
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh, NamedSharding

from crossover_jax.commands.parser import parse, require
from crossover_jax.finetuning.declarations import GENERATE
from crossover_jax.finetuning.huggingface import pretrained
from crossover_jax.finetuning.huggingface.pretrained import Pretrained
from crossover_jax.finetuning.huggingface.tokenizer import Tokenizer
from crossover_jax.finetuning.models import sampling, sharding
from crossover_jax.finetuning.models.causal_lm import CausalLM
from crossover_jax.finetuning.models.fields import Fields
from crossover_jax.finetuning.models.sampling import Sampling
from crossover_jax.finetuning.tasks import language
from crossover_jax.trainer import checkpoints, processes
from crossover_jax.trainer.checkpoints.model import read_model
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.files.paths import RunPath, run_path
from crossover_jax.trainer.hardware import memory
from crossover_jax.trainer.quoting import for_terminal, one_line
from crossover_jax.trainer.task import Variables
from crossover_jax.trainer.tasks.variables import place, to_shape_dtype

WEIGHTS_SHARE = 0.8  # the fraction of device memory for weights; the rest is for the KV cache
LESS_MEMORY = "--quantize=nf4 needs about a third of bfloat16's memory, and JAX_PLATFORMS=cpu takes the host's"

# Fields of generation_config.json that do not change which tokens are chosen, or that a flag replaces.
IGNORED_FIELDS = (
    "_from_model_config",
    "bos_token_id",
    "cache_implementation",
    "eos_token_id",
    "max_length",
    "max_new_tokens",
    "output_attentions",
    "output_hidden_states",
    "pad_token_id",
    "transformers_version",
    "use_cache",
)


class Loaded(NamedTuple):
    model: CausalLM
    source: Pretrained
    is_chat: bool  # whether prompts go through the chat template, unless a flag says otherwise


def load(
    name: str,
    *,
    step: str | None = None,
    dtype: str | None = None,
    ignore: Collection[str] = (),
    base: str | None = None,
    quantize: str | None = None,
    trust_code: bool = False,
    allow: Collection[str] = (),
) -> Loaded:
    """Load a language model from a run, a folder or the Hub, onto as few devices as hold it. Raises `ValueError`.

    `quantize` is a quantization format, or "none". By default, an adapter's base model is quantized as in training.
    """
    dtype = dtype or language.default_dtype()
    root = run_path("MODEL", name)
    if checkpoints.steps(root):
        wrong_kind_error = ValueError(
            f"`MODEL` must be a run of a language model on --data, got {name}, which is another run."
        )
        if not _may_be_language_model(root):
            raise wrong_kind_error
        with contextlib.redirect_stdout(sys.stderr):  # a user's task may print, and stdout is for the answer
            _, task, variables = read_model(name, step or "last", base=base, trust_code=trust_code, allow=allow)
        if not isinstance(task, language.LanguageTask):
            raise wrong_kind_error
        model = dataclasses.replace(task.model, dtype=dtype, remat=False, kernel="blockwise")
        if _choose_quantization(quantize, model.quantize) != model.quantize:
            if model.lora is None:
                raise ValueError(f"`--quantize` needs an export or a run with --lora, got {name}: export it first.")
            model = dataclasses.replace(model, quantize=_choose_quantization(quantize, model.quantize))
            variables = variables._replace(frozen=model.stored_variables().frozen)
    else:
        if step is not None:
            raise ValueError(f"`--step` must be left out for {name}, which is no run, got {step}.")
        with contextlib.redirect_stdout(sys.stderr):
            source = pretrained.open_model(name, ignore=ignore, base=base, accepts_other_base=base is not None)
        if source.stored is None:
            raise ValueError(f"`MODEL` must have weights, got the file {name}: name the model's folder.")
        lora = source.adapter.lora if source.adapter else None
        model = language.LanguageModel(
            source, lora, dtype, remat=False, quantize=_choose_quantization(quantize, source.adapted_format)
        )
        variables = model.stored_variables()
    graphdef, _, _ = model.abstract()
    shapes = jax.tree.map_with_path(
        lambda path, leaf: jax.ShapeDtypeStruct(leaf.shape, model.storage_dtype(path, leaf)), variables
    )
    shapes = shard_to_fit(shapes, jax.local_devices())
    variables = jax.tree.map(lambda leaf, like: jax.block_until_ready(place(leaf, like)), variables, shapes)
    # A run from random weights has the template of its tokenizer, but has most likely seen no chat.
    is_chat = model.source.tokenizer.has_template and model.source.stored is not None
    return Loaded(language.bind(graphdef, variables), model.source, is_chat)


def _may_be_language_model(workdir: RunPath) -> bool:
    """Return whether a run may be of a language model, by its checkpoint's record and without importing its task.

    Checkpoints before format 4 do not record the kind of model, so they give True.
    """
    record = checkpoints.load_newest_record(workdir)
    return record is None or not record.model.is_known or record.model.language is not None


def _choose_quantization(option: str | None, as_trained: str | None) -> str | None:
    """Return the format that --quantize asks for, or without that flag the one used in training."""
    return None if option == "none" else option or as_trained


def shard_to_fit(shapes: Variables, devices: Sequence[jax.Device]) -> Variables:
    """Shard a model's shapes over the fewest devices that hold it with room for the KV cache.

    If no sharding leaves that room, take the one with the fewest bytes per device. Raises `ValueError` if even that
    does not fit.
    """
    pool_bytes = memory.available_memory(devices[0]) or math.inf
    candidates = []
    for count in range(1, len(devices) + 1):
        candidates.append(_shard_tensor_parallel(shapes, devices[:count]))
        if memory.bytes_per_chip(candidates[-1]) <= WEIGHTS_SHARE * pool_bytes:
            break
    leanest = min(candidates, key=memory.bytes_per_chip)
    if (needed := memory.bytes_per_chip(leanest)) > pool_bytes:
        raise ValueError(
            f"the model needs {memory.as_size(needed)} per device on this machine's {len(devices)}, and their pool has "
            f"{memory.as_size(pool_bytes)}: {LESS_MEMORY}."
        )
    return leanest


def _shard_tensor_parallel(shapes: Variables, devices: Sequence[jax.Device]) -> Variables:
    """Give the shapes tensor-parallel shardings, with which the devices exchange only activations."""
    mesh = Mesh([devices], ("fsdp", "tensor"))
    specs = Variables(*(sharding.frozen_specs(tree, fsdp=1, tensor=len(devices)) for tree in shapes))
    return jax.tree.map(lambda leaf, spec: to_shape_dtype(leaf, NamedSharding(mesh, spec)), shapes, specs)


def prompt_ids(tokenizer: Tokenizer, prompt: str, *, system: str | None, is_chat: bool) -> list[int]:
    """Tokenize the prompt as a user's turn of a chat, or as the start of a text."""
    if is_chat:
        messages = [{"role": "user", "content": prompt}]
        if system is not None:
            messages.insert(0, {"role": "system", "content": system})
        return tokenizer.chat(messages, add_generation_prompt=True)
    if system is not None:
        raise ValueError("`--system` needs a chat template, and none is used: make it a part of --prompt.")
    ids = tokenizer.encode(prompt)
    if not ids:
        raise ValueError(f"`--prompt` must have at least one token, got {prompt!r}.")
    return ids


def decode_incrementally(tokenizer: Tokenizer, prompt: Sequence[int], tokens: Iterable[int]) -> Iterator[str]:
    """Decode `tokens` as they arrive, and yield the text in whole characters, without the stop token."""
    ids = list(prompt)  # decoding without the prompt could drop the space before the first new token
    text = tokenizer.decode(ids, skip_special_tokens=True)
    num_yielded = len(text)
    for token in tokens:
        if token not in tokenizer.eos_ids:
            ids.append(token)
            text = tokenizer.decode(ids, skip_special_tokens=True)
        num_complete = len(
            text.rstrip("\N{REPLACEMENT CHARACTER}")
        )  # the rest of that character may be in the next token
        if num_complete > num_yielded:
            yield text[num_yielded:num_complete]
            num_yielded = num_complete
    yield text[num_yielded:]


def resolve_sampling(generation: Mapping[str, Any], args: argparse.Namespace) -> Sampling:
    """Build the sampling settings from the flags, with defaults from the model's generation_config.json."""
    config = Fields(generation, "generation_config.json")
    flags = {name: getattr(args, name) for name in ("temperature", "top_k", "top_p", "repetition_penalty")}
    samples = config.switch("do_sample", False) or args.top_k is not None or args.top_p is not None
    values: dict[str, Any] = {
        "temperature": config.positive("temperature", 1.0) if samples and config.get("temperature") != 0 else 0.0,
        "top_k": max(config.integer("top_k", 0, least=-1), 0),
        "top_p": config.positive("top_p", 1.0),
        "repetition_penalty": config.positive("repetition_penalty", 1.0),
    }
    config.skip((*IGNORED_FIELDS, "temperature"))
    if config.unread:
        print(f"note: {one_line(', '.join(config.unread))} of generation_config.json is not applied", file=sys.stderr)
    return Sampling(**(values | {name: value for name, value in flags.items() if value is not None}))


def _check_flags(args: argparse.Namespace) -> None:
    """Raise `ValueError` for conflicting flags, sampling settings out of range, or an undecodable prompt."""
    if args.raw and args.chat:
        raise ValueError("`--raw` and `--chat` exclude each other, got both.")
    require("max_new_tokens", args.max_new_tokens, args.max_new_tokens >= 1, "be at least 1")
    if args.temperature is not None:
        require("temperature", args.temperature, 0 <= args.temperature < math.inf, "be at least 0")
    if args.top_k is not None:
        require("top_k", args.top_k, args.top_k >= 0, "be at least 0")
    if args.top_p is not None:
        require("top_p", args.top_p, 0 < args.top_p <= 1, "be above 0 and at most 1")
    if args.repetition_penalty is not None:
        require("repetition_penalty", args.repetition_penalty, 0 < args.repetition_penalty < math.inf, "be positive")
    if args.seed is not None:
        require("seed", args.seed, args.seed >= 0, "be at least 0")
    try:
        (args.prompt + (args.system or "")).encode()
    except UnicodeEncodeError:
        raise ValueError(
            "`--prompt` and `--system` must be text in the terminal's encoding, got other bytes."
        ) from None


def _print_answer(args: argparse.Namespace) -> None:
    """Load the model, and stream its answer to the prompt to stdout."""
    _check_flags(args)
    model, source, is_chat = load(
        args.model,
        step=args.step,
        trust_code=args.trust_code,
        allow=args.allow_config_change,
        dtype=args.dtype,
        ignore=args.ignore.split(","),
        base=args.base,
        quantize=args.quantize,
    )
    tokenizer = source.tokenizer
    is_chat = args.chat or (is_chat and not args.raw)
    prompt = prompt_ids(tokenizer, args.prompt, system=args.system, is_chat=is_chat)
    positions = source.architecture.max_position_embeddings
    if len(prompt) > positions:
        print(f"note: the prompt has {len(prompt)} tokens, but the model is made for {positions}", file=sys.stderr)
    tokens = sampling.generate(
        model,
        prompt,
        max_new_tokens=args.max_new_tokens,
        stop_ids=tokenizer.stop_ids(is_chat=is_chat),
        sampling=resolve_sampling(source.generation, args),
        seed=args.seed,
    )
    for piece in decode_incrementally(tokenizer, prompt, tokens):
        print(piece, end="", flush=True)
    print(flush=True)


def main(argv: Sequence[str]) -> None:
    """Run `generate`, and report a user's mistake in one sentence instead of a traceback."""
    args = parse(GENERATE, argv, fail=sys.exit)
    memory.enlarge_pool()
    processes.share_accelerator()
    try:
        _print_answer(args)
    except BrokenPipeError:  # the reader has seen enough, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except KeyboardInterrupt:
        print()
        sys.exit(130)
    except (ValueError, OSError, checkpoints.Damaged, BucketError) as error:
        sys.exit(for_terminal(f"error: {error}"))
    except jax.errors.JaxRuntimeError as error:
        if "RESOURCE_EXHAUSTED" not in str(error):
            raise
        sys.exit(f"error: {str(error).splitlines()[0].rstrip('.')}. Is a run using the device? {LESS_MEMORY}.")


if __name__ == "__main__":
    main(sys.argv[1:])
