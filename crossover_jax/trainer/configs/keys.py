"""Declares every config key: its default, check, help text, and whether a resume or a site may change it.

The classes here are also the types of a run's `Plan`. An entry is `name: type = key(default, help, check, read_by,
...)`; `declaration.py` explains the arguments.

Each algorithm and each optimizer reads only the group of keys that has its name. A key whose type includes None takes
it on the command line too: `--config.crossover.wire=None`.
"""

import itertools
import math
from collections.abc import Mapping
from functools import partial
from typing import Any

from crossover_jax._base.extensions import INSTALLED
from crossover_jax.commands.plain_flags import ADDED_FLAGS
from crossover_jax.exchange.all_to_all import COLLECTIVES
from crossover_jax.exchange.wire import FEEDBACK_WIRES, GRADIENT_WIRES, WIRES
from crossover_jax.trainer.configs.declaration import ABSENT, Check, Key, Reader, one_of
from crossover_jax.trainer.configs.section import Basis, Options, Section, Setting, group, key, list_keys

COUNT = Check("at least 1", lambda value: value >= 1)
POSITIVE = Check("positive", lambda value: value > 0)  # as a limit or an interval, infinity means never
NOT_NEGATIVE = Check("at least 0", lambda value: value >= 0)
FACTOR = Check("finite and at least 0", lambda value: 0 <= value < math.inf)
SCALE = Check("finite and positive", lambda value: 0 < value < math.inf)
FRACTION = Check("from 0 to 1", lambda value: 0 <= value <= 1)
BELOW_1 = Check("at least 0 and below 1", lambda value: 0 <= value < 1)
PART = Check("above 0 and below 1", lambda value: 0 < value < 1)
WIRE = one_of(*WIRES)

NORM = "model.options.norm"
REMAT = "model.options.remat"
RATE = "schedule.learning_rate"

# Conditions for `read_by`. Setting a key whose condition is not met is a warning, or an error if the condition is
# strict.
_strict = partial(Reader, is_strict=True)
FILES = "files"  # `dataset.name` for --data
OWN_DATA = _strict("a run with --data", "dataset.name", lambda name: name == FILES)
RECIPES = ("fashion_mnist", "mnist", "cifar10", "imagenet2012")  # the built-in data sets of images
SEQUENCES = _strict("a run on text", "dataset.name", lambda name: name in ("text", "files"))
NO_TEXT = _strict("a run on images", "dataset.name", lambda name: name != "text")
CHECKPOINTS = _strict("a run with `config.checkpoint.every`", "checkpoint.every", lambda every: every is not None)
BY_TIME = -1  # the value of `checkpoint.every` that means saving by elapsed time
TIMED = Reader("a run with --config.checkpoint.every=-1", "checkpoint.every", lambda every: every == BY_TIME)
ROLLBACKS = _strict("a run with --config.on_nan=rollback", "on_nan", lambda action: action == "rollback")
WITH_DELTAS = ("crossover", "crossover_overlap", "multi_gossip", "outer")  # these read the key `relative`
RELATIVE = _strict(f"the algorithm {' or '.join(WITH_DELTAS)}", "algorithm", lambda name: name in WITH_DELTAS)
DEFAULT_GOSSIP = Reader("the algorithm crossover_overlap", "algorithm", lambda name: name == "crossover_overlap")
PEERS = Reader("a run of several workers", "has_peers")
NO_STEPS = Reader("a run with --config.steps=None", "steps", lambda steps: steps is None)
NO_EVAL_DATA = Reader("a run without --eval_data", "dataset.eval_data", lambda path: path is None)
DIRICHLET = Reader(
    "a run with --config.dataset.partition=dirichlet", "dataset.partition", lambda kind: kind == "dirichlet"
)
AUGMENTS = Reader("a run on images, or a task with `preprocess`,", "can_augment")
TEXT = Reader("a run on text", "has_text")
STREAMED = Reader("a run with --config.diloco.stream=True", "diloco.stream")
DURING = _strict("a run with --config.crossover.during=True", "crossover.during")
GOSSIP = Reader("a run with --config.outer.mix=crossover", "outer.mix", lambda mix: mix == "crossover")
BATCH_NORM = Reader("a model with BatchNorm", "model.options.norm", lambda norm: norm == "batch")
MATRICES = Reader("a model with matrices or filters", "has_matrices")

DECAYS = ("cosine", "polynomial", "constant")
ADAMS = ("adamw", "gossip_adamw", "oracle_adamw")
ADAM_KEYS = ("b1", "b2", "nesterov", "weight_decay")
# Maps an optimizer's variants, the plain one first, to the keys that they share: setting one sets it for all variants.
FAMILIES: dict[tuple[str, ...], tuple[str, ...]] = {
    ADAMS: ADAM_KEYS,
    ("lars", "gossip_lars"): ("momentum", "nesterov", "weight_decay", "coefficient"),
}

_size = partial(key, check=COUNT, is_size=True, is_layout=True, scope="site")
_axis = partial(key, check=COUNT, is_open=True, on_resume="resize", is_layout=True, scope="site")
_open = partial(key, is_open=True)
_free = partial(key, on_resume="free")
_of_site = partial(_free, scope="site")
_of_host = partial(_free, scope="host")  # digests identify the data, wherever they lie
_exchange = partial(key, is_exchange=True)
_optimizer = partial(group, choice="optimizer")
_algorithm = partial(group, choice="algorithm", read_by=(PEERS,))
_nesterov = partial(key, False, "Nesterov momentum")
_weight_decay = partial(key, 5e-4, "of matrices, filters and tables only", FACTOR, (MATRICES,))
_b2 = partial(key, 0.95, "decay of Adam's second moment", BELOW_1)
_seed = partial(key, 0, "for the choice of peers", NOT_NEGATIVE)
_wire = partial(key, None, "the dtype of messages; None: that of the parameters", WIRE)
_rounds = partial(key, 1, "exchanges in a row, each with other peers", COUNT)
_during = partial(key, False, "mix while the gradient is computed, not after the update")
_all_pairs = partial(_open, True, "up to 128 workers send to all others, as one collective; on TPUs, False")


class Inner(Section):
    fsdp: int = _axis(1, "devices over which each worker's parameters and examples are sharded")
    tensor: int = _axis(1, "devices of tensor parallelism, for models that define how to split their layers")


class Checkpoint(Section):
    every: int | None = _of_site(
        BY_TIME,  # a hundred steps take hours on a CPU, or seconds on GPUs
        "steps; -1: by `checkpoint.minutes`; None: no checkpoints, and nothing to resume from",
        Check(COUNT.requirement, lambda every: every == BY_TIME or COUNT.holds(every)),
        is_open=True,
    )
    minutes: float = _of_site(10.0, "between saves; at least ten times as long as a save", POSITIVE, (TIMED,))
    keep: int = _of_site(2, "the newest ones; that of the best model is kept too", COUNT, (CHECKPOINTS,))
    single_replica: bool = _of_site(
        False,
        "store only the workers' mean, which is as small as AllReduce's checkpoint; resuming is then not exact",
        read_by=(CHECKPOINTS,),
        is_open=True,
    )


class DatasetKeys(Section):
    name: str = key("fashion_mnist", "any labelled images of TFDS, or text; --data sets files", scope="site")
    # Only a user's task may have None.
    data_dir: str = _of_host("data", "--data: a folder; for text also a file or a pattern", takes_none=True)
    train_split: str = key("train", "in the notation of TFDS, such as train[:90%]")
    eval_split: str = key("test", "the same, for evaluation")
    prefer_test: bool = _of_site(  # on a resume, the digest of the data tells whether the split has changed
        False,
        "evaluate on `test` even beside a validation split; set by --config.dataset.eval_split=test",
        read_by=(OWN_DATA,),
        is_open=True,
    )
    eval_data: str | None = _of_host(
        None, "--eval_data; None: a validation folder, or a part held out", read_by=(OWN_DATA,)
    )
    held_out: float = key(0.05, "the fraction of --data to evaluate on, if no other", PART, (OWN_DATA, NO_EVAL_DATA))
    accept: str | None = _of_site(None, "flaws of the data to train with, as a refusal names them: skipped,unread")
    partition: str = key(
        "iid",
        "dirichlet and by_label give each worker a fixed share of the examples, by their classes",
        one_of("iid", "dirichlet", "by_label"),
    )
    alpha: float = key(0.1, "Dirichlet concentration: the smaller, the fewer classes per worker", SCALE, (DIRICHLET,))
    augment: bool = key(False, "random shifts or crops, and flips, for longer runs", read_by=(NO_TEXT, AUGMENTS))
    sequence: int = key(256, "tokens per example; bytes for the data set text", COUNT, (SEQUENCES, TEXT))
    num_threads: int | None = _of_host(None, "that read images or a task's data; None: one for each core", COUNT)


class ModelOptions(Options):
    dtype: Any = key(ABSENT, "in which the model computes", scope="site")
    bn_groups: Any = key(ABSENT, "parts of a batch that a ResNet normalizes apart", read_by=(BATCH_NORM,))
    # These may change freely, because they affect only floating-point rounding, as a change of devices does.
    remat: Any = _of_site(ABSENT, "activation checkpointing of language models; chosen by the memory")
    attention: Any = _of_site(ABSENT, "the attention kernel of a language model")
    splash_block: Any = _of_site(ABSENT, "tokens in a block of the attention kernel on TPUs; by default 512")


class ModelKeys(Section):
    name: str = key("resnet8", "--model: mlp, decoder, resnet50, ..., a folder or a name on the Hub", scope="site")
    options: ModelOptions = group(
        ModelOptions, help="the model's own options, which differ between models: --config.model.options.width=32"
    )


class Cosine(Section):
    end: float = key(0.0, "fraction of the peak", FRACTION)


class Polynomial(Section):
    power: float = key(2.2, "of the fraction of steps that is left", FACTOR)
    end: float = key(0.0025, "fraction of the peak", FACTOR)
    tail: float = key(0.0, "fraction of all steps, the last ones, that stay at this end", FRACTION)


class ScheduleKeys(Section):
    learning_rate: float = key(0.1, "the peak", FACTOR)
    warmup: float = key(0.1, "fraction of all steps", FRACTION)
    decay: str = key("cosine", "after the warm-up", one_of(*DECAYS))
    cooldown: float = key(
        1.0,
        "fraction of all steps, the last ones, to which the decay keeps; the rate has a plateau before them",
        FRACTION,
        (Reader("a schedule that decays", "schedule.decay", lambda decay: decay != "constant"),),
    )
    cosine: Cosine = group(Cosine, choice="schedule.decay")
    polynomial: Polynomial = group(Polynomial, choice="schedule.decay")


class Sgd(Section):
    momentum: float = key(0.9, "decay of the momentum", FRACTION)
    nesterov: bool = _nesterov()
    weight_decay: float = _weight_decay()


class GossipLars(Sgd):
    coefficient: float = key(0.0025, "the trust coefficient", FACTOR, (MATRICES,))


class Lars(GossipLars):
    average_norms: bool = key(False, "trust ratios from norms averaged over workers", read_by=(PEERS,))


class AdamVariant(Section):
    b1: float = key(0.9, "decay of Adam's first moment", BELOW_1)
    b2: float = _b2()
    nesterov: bool = _nesterov()
    weight_decay: float = _weight_decay()


class AdamW(AdamVariant):
    plain: bool = _open(
        False,
        "do not correct AdamW under gossip, as a baseline; it needs up to √n times AllReduce's learning rate",
        read_by=(PEERS,),
    )


class Muon(Section):
    beta: float = key(0.95, "decay of Muon's momentum", BELOW_1)
    b2: float = _b2()
    weight_decay: float = _weight_decay()
    include: str | None = key(None, "matrices for Muon besides the hidden ones, by names with commas and *: fc,embed*")
    exclude: str | None = key(None, "hidden matrices that AdamW updates instead, named likewise")
    version: int = _open(
        2,
        "2 orthogonalizes in float32, and 3 in bfloat16; a new run takes 3 on accelerators that have bfloat16",
        Check("2 or 3", lambda version: version in (2, 3)),
    )
    plain: bool = _open(
        False,
        "do not lengthen Muon's steps under gossip, as a baseline; it needs up to √n times AllReduce's learning rate",
        read_by=(PEERS,),
    )


class AllReduce(Section):
    wire: str | None = _exchange(None, "the dtype of messages; None: float32", one_of(*GRADIENT_WIRES))
    overlap: bool = _exchange(False, "average the gradients during the last backward pass", on_resume="free")


class Crossover(Section):
    peers: int = _exchange(1, "workers that get each segment at once", COUNT)
    pool: str = key("latin", "the kind of permutations", one_of("latin", "balanced", "derangements"))
    pool_size: int | None = key(None, "rounds in the pool; None: depends on the number of workers", COUNT)
    cut: str = key("size", "rows cuts every large leaf by rows", one_of("size", "rows"))
    segments: int | None = _exchange(None, "equal parts of the model; None: one per round of the pool (rows: 8)", COUNT)
    seed: int = _seed()
    wire: str | None = _wire(is_exchange=True, scope="terms")
    stream: int = _exchange(1, "4: each step sends a quarter of the model", COUNT)
    in_flight: int | None = key(None, "messages in flight at once; None: all, on CPU hosts one", COUNT)
    local_steps: int = _exchange(1, "optimizer steps per exchange", COUNT)
    rounds: int = _rounds(is_exchange=True)
    momentum_rounds: int | None = _exchange(None, "exchanges of the momentum; None: it stays local", COUNT)
    renew_every: int | None = key(None, "steps per reference, from which deltas are sent; None: off", COUNT)
    during: bool = _during(is_exchange=True)
    ahead: bool = _exchange(False, "send the parameters plus a prediction of the update", read_by=(DURING,))
    all_pairs: bool = _all_pairs(read_by=(DURING,))


class CrossoverOverlap(Section):
    peers: int = _exchange(
        1,
        "workers that get each segment; pure gossip beyond 8 workers takes 3",
        COUNT,
        is_open=True,
        on_resume="resize",
    )
    wire: str = _exchange("int8", "the dtype of messages", WIRE)
    stream: int = _exchange(1, "4: each step sends a quarter of the model", COUNT)
    all_pairs: bool = _all_pairs()
    collective: str | None = _free(
        None, "None: one all_to_all on GPUs, where it can hide the messages", one_of(*COLLECTIVES)
    )


class Gossip(Section):
    topology: str = key("ring", "torus, exponential or another that `describe` knows, or the file of a graph")
    during: bool = _during()
    drop: float = key(0.0, "probability that a message is lost; the workers' mean is kept", BELOW_1)
    wire: str | None = _wire()
    seed: int = key(0, "for a random topology, and for lost messages", NOT_NEGATIVE)


class CrossoverPhases(Section):
    during: bool = _during()


class MultiGossip(Section):
    rounds: int = _exchange(3, "exchanges in a row, along the exponential graph", COUNT, on_resume="resize")
    wire: str = key("int8", "the dtype of messages", WIRE)


class CrossoverPaper(Section):
    pool_size: int = key(16, "rounds in the pool", COUNT)
    segments: int | None = key(None, "equal parts of the model; None: cut at layers, like the paper", COUNT)
    load_balanced: bool = key(True, "False: each worker pulls from independent random peers")
    seed: int = _seed()


class LocalSgd(Section):
    local_steps: int = key(1, "steps per average", COUNT)


class Sgp(Section):
    peers: int = key(1, "messages per round", COUNT)


class Outer(Section):
    mix: str = _exchange("crossover", "average makes it DiLoCo", one_of("crossover", "average"))
    every: int = _exchange(16, "inner steps, after which SGD with momentum takes an outer step on their change", COUNT)
    learning_rate: float = key(0.7, "of the outer step", FACTOR)
    momentum: float = key(0.5, "of the outer step", FRACTION)
    nesterov: bool = key(True, "Nesterov momentum in the outer step")
    overlap: bool = key(False, "exchange what the inner steps began with; it overlaps them if `period` is `every`")
    stream: bool = _exchange(False, "at each step, one of `every` segments takes its outer step")
    wire: str | None = _wire(is_exchange=True)
    rounds: int = _rounds(is_exchange=True)
    seed: int = _seed(read_by=(GOSSIP,))


class Diloco(Section):
    every: int = _exchange(20, "inner steps, after which an outer step is taken on their mean change", COUNT)
    stream: bool = _exchange(
        False,
        "one segment takes its outer step in each step; a new run takes True, except between CPU hosts, with "
        "`isotropic`, and if `every` is below four times `delay`",
        is_open=True,
    )
    delay: int = key(2, "steps after which a streamed outer step arrives", NOT_NEGATIVE, (STREAMED,))
    learning_rate: float = key(1.0, "of the outer step", FACTOR)
    momentum: float = key(0.5, "of the outer step, in Nesterov's form", FRACTION)
    isotropic: bool = key(False, "first give each matrix of the mean change equal singular values (IsoLoCo), for AdamW")
    wire: str = key("int2", "the encoding of messages; float32: exact", one_of(*FEEDBACK_WIRES))
    error_decay: float = key(0.9, "the share of the quantization error that is sent later; 0: none", FRACTION)
    refuse_outliers: bool = _open(True, "leave out changes whose norm is far above the others'")


class Noloco(Section):
    every: int = key(16, "inner steps", COUNT)
    learning_rate: float = key(0.7, "of the outer step", FACTOR)
    momentum: float = key(0.5, "of the outer step", FRACTION)
    pool_size: int = key(16, "rounds of random pairs", COUNT)
    seed: int = _seed()


class DesLoc(Section):
    every: int = key(1, "steps per exchange of the parameters", COUNT)
    first_every: int = key(3, "exchanges of the parameters per exchange of Adam's first moment", COUNT)
    second_every: int = key(6, "and per exchange of its second moment", COUNT)
    rounds: int = _rounds()
    wire: str | None = _wire()
    seed: int = _seed()


class Plan(Section):
    """All settings of a run, frozen. Until `resolve` has returned it, some are open, and a size may be None."""

    request: Mapping[str, Setting]  # the settings of the config from which it was made, which no rule changes
    basis: Basis

    def __init__(self, entries: Mapping[str, Setting], request: Mapping[str, Setting], basis: Basis):
        super().__init__(entries)
        vars(self).update(request=request, basis=basis)

    seed: int = key(0, "for the initial weights, the order of the data and dropout", NOT_NEGATIVE)
    task: str | None = key(
        None, "--task: FILE:FUNCTION, which returns a `Task`, instead of a model and a data set", scope="site"
    )
    num_workers: int = _size(8, "copies of the model; None: one per host or TPU slice", on_resume="resize", scope="run")
    simulate: str = key(
        "auto",
        "yes: all workers on one device; no: no two on a device; auto: several on each if devices are too few",
        one_of("auto", "yes", "no"),
        on_resume="resize",
        scope="site",
    )
    inner: Inner = group(Inner)
    batch_size: int = key(256, "of all workers together; None: chosen", COUNT, is_size=True)
    period: int = key(1, "steps per compiled call; logs, checkpoints and SIGTERM come between calls", COUNT)
    micro_batches: int = _size(1, "steps of gradient accumulation; None: 2,048 tokens per device")
    label_smoothing: float = key(0.0, "probability that is spread evenly over the other classes", BELOW_1)
    epochs: float = key(10.0, "length of the run, unless you set `steps`", FACTOR, (NO_STEPS,))
    steps: int | None = key(None, "length of the run; None: from `epochs`", COUNT)
    round_up_steps: bool = _open(
        False,
        "fill up the last partial batch of `epochs`, and train it; chosen for your own data",
        read_by=(NO_STEPS,),
        is_placeholder=True,
    )
    log_every: int = key(20, "steps between logged metrics, and between checks for NaN", COUNT, scope="site")
    eval_every: float = _open(1.0, "epochs; less if `early_stopping` could not act otherwise", POSITIVE)
    min_evaluations: int | None = key(None, "lower `eval_every` until the run has so many", COUNT)
    eval_workers: bool = _free(
        True,
        "also score each worker's own model, which costs `num_workers` times as much",
    )
    sample_eval_workers: bool = _free(
        True,
        "before the last evaluation, estimate the workers' own scores from a sample",
        read_by=(Reader("a run with `config.eval_workers`", "eval_workers"),),
        is_open=True,
    )
    eval_batch_size: int = _size(1024, "on a mesh, a multiple of the number of devices; None: 2,048 tokens for each")
    on_nan: str = _free(
        "stop",
        "rollback returns to the last checkpoint, with the data in another order",
        one_of("stop", "rollback"),
    )
    max_rollbacks: int = _free(2, "how often `on_nan` may go back", NOT_NEGATIVE, (ROLLBACKS,))
    early_stopping: int | None = _free(
        None, "end after so many evaluations in a row without a new best score; None: never", COUNT
    )
    checkpoint: Checkpoint = group(Checkpoint)

    dataset: DatasetKeys = group(DatasetKeys)
    model: ModelKeys = group(ModelKeys)
    master_weights: bool = _open(
        True,
        "train a task's bfloat16 and float16 parameters in float32; its loss still gets its own dtypes",
        read_by=(Reader("a run with --task", "task"),),
    )
    schedule: ScheduleKeys = group(ScheduleKeys)

    optimizer: str = key(
        "sgd", "--optimizer: a group below, another of optax such as lion, FILE:FUNCTION", scope="terms"
    )
    optimizer_options: Options = group(
        Options, help="keyword arguments of optax's or your own: --config.optimizer_options.b1=0.95"
    )
    clip_norm: float | None = key(
        None, "maximum norm of the mean gradient, or else of a worker's own; None: off", POSITIVE
    )
    roles: str | None = key(
        None,
        "overrule what weights are to Muon, weight decay and LARS: fc/kernel=matrix,pos*=table,qkv/kernel=matrix:0:1+2",
    )
    relative_steps: bool = _open(
        False,
        "scale each layer's step by the size of its weights, but for a classifier's head; chosen for pretrained ones",
    )
    step_factor: float = _open(
        1.0,
        "multiplies those steps, and the head's; 10 is chosen for pretrained classifiers",
        SCALE,
        (Reader("a run with `config.relative_steps`", "relative_steps"),),
    )
    sgd: Sgd = _optimizer(Sgd)
    lars: Lars = _optimizer(Lars)
    gossip_lars: GossipLars = _optimizer(GossipLars)
    adamw: AdamW = _optimizer(AdamW)
    gossip_adamw: AdamVariant = _optimizer(AdamVariant)
    oracle_adamw: AdamVariant = _optimizer(AdamVariant)
    muon: Muon = _optimizer(Muon)

    algorithm: str = _exchange("crossover", "or alone, d_psgd, a group below, FILE:FUNCTION", read_by=(PEERS,))
    algorithm_options: Options = group(
        Options, help="keyword arguments of your own algorithm: --config.algorithm_options.strength=0.5"
    )
    link: str | None = key(None, "--link: a worker's bandwidth, 100mbit or auto; it chooses the exchange")
    relative: bool | None = _exchange(
        None,
        "send weight deltas; None: if fine-tuning quantizes messages; False also turns off the default gossip's codes",
        read_by=(RELATIVE, PEERS),
    )
    mean_rank: int | None = _exchange(
        None,
        "directions of each matrix that all workers average exactly; None: chosen; 0: gossip without any all-reduce",
        NOT_NEGATIVE,
        (PEERS, Reader("an algorithm other than allreduce", "algorithm", lambda name: name != "allreduce")),
        follows=("algorithm",),
        is_open=True,
    )
    overlap: bool = _exchange(
        True,
        "False: the default gossip, or what --link chooses, follows the update and hides nothing behind compute",
        read_by=(PEERS, DEFAULT_GOSSIP),
        follows=("algorithm",),
        is_open=True,
    )
    allreduce: AllReduce = _algorithm(AllReduce)
    crossover: Crossover = _algorithm(Crossover)
    crossover_overlap: CrossoverOverlap = _algorithm(CrossoverOverlap)
    gossip: Gossip = _algorithm(Gossip)
    crossover_phases: CrossoverPhases = _algorithm(CrossoverPhases)
    multi_gossip: MultiGossip = _algorithm(MultiGossip)
    crossover_paper: CrossoverPaper = _algorithm(CrossoverPaper)
    local_sgd: LocalSgd = _algorithm(LocalSgd)
    sgp: Sgp = _algorithm(Sgp)
    outer: Outer = _algorithm(Outer)
    diloco: Diloco = _algorithm(Diloco)
    noloco: Noloco = _algorithm(Noloco)
    des_loc: DesLoc = _algorithm(DesLoc)


def _declare_keys() -> dict[str, Key]:
    """Return the keys of `Plan`, and those of the extensions. A plan has the latter as items, not as attributes."""
    keys = {declared.name: declared for declared in list_keys(Plan)}
    for extension in INSTALLED:
        if extension.keys:
            keys = extension.read(extension.keys).extend(keys)
    return keys


KEYS = _declare_keys()
ADDED_KEYS = {name for extension in INSTALLED for name in extension.key_names}
ADDED_TASK_GROUPS = tuple(f"{name}." for extension in INSTALLED for name in extension.task_groups)
# The sections of the reference, by their first keys.
_TITLES = {"seed": "General", "dataset.name": "Data", "model.name": "Model", RATE: "Schedule"}
_TITLES |= {"optimizer": "Optimizers", "algorithm": "Algorithms"}
_BOUNDS = itertools.pairwise([*map(list(KEYS).index, _TITLES), None])
SECTIONS = {title: list(KEYS.values())[slice(*bounds)] for title, bounds in zip(_TITLES.values(), _BOUNDS, strict=True)}
OPTIMIZERS, ALGORITHMS = SECTIONS["Optimizers"], SECTIONS["Algorithms"]
OPTION_GROUPS = tuple(name for name in KEYS if KEYS[name].value_type is dict)  # groups with free-form keys
DEFAULTS = {name: KEYS[name].default for name in KEYS if not name.startswith(OPTION_GROUPS)}
# Flags that stand for keys. Config files and `load_config` take these names too.
SHORT = {
    "task": "task",
    "model": "model.name",
    "data": "dataset.data_dir",
    "eval_data": "dataset.eval_data",
    **{flag.name.removeprefix("--"): flag.keys[0] for flag in ADDED_FLAGS},
    "link": "link",
    "algorithm": "algorithm",
    "optimizer": "optimizer",
}


def key_in_effect(key: str, optimizer: str) -> str:
    """Translate a shared optimizer key to the variant in use, such as "adamw.b2" to "gossip_adamw.b2".

    >>> key_in_effect("adamw.b2", "gossip_adamw"), key_in_effect("adamw.b2", "sgd")
    ('gossip_adamw.b2', 'adamw.b2')
    """
    prefix, _, name = key.partition(".")
    forms = optimizer_family(optimizer)
    return f"{optimizer}.{name}" if prefix in forms and name in FAMILIES[forms] else key


def plain_key(key: str, optimizer: str) -> str:
    """Translate a shared key of the optimizer's variant to that of the plain one.

    >>> plain_key("gossip_adamw.b2", "gossip_adamw"), plain_key("gossip_adamw.b2", "sgd")
    ('adamw.b2', 'gossip_adamw.b2')
    """
    forms = optimizer_family(optimizer)
    return key_in_effect(key, forms[0]) if forms else key


def optimizer_family(optimizer: str) -> tuple[str, ...]:
    """Return the names of all variants in the optimizer's family, or an empty tuple."""
    return next((forms for forms in FAMILIES if optimizer in forms), ())


def keys_with(**fields: object) -> list[str]:
    """List the config keys whose declarations have these field values.

    >>> keys_with(scope="host")
    ['dataset.data_dir', 'dataset.eval_data', 'dataset.num_threads']
    """
    return [name for name, key in KEYS.items() if all(getattr(key, field) == fields[field] for field in fields)]
