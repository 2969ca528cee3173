"""Declares every config key: its default, check, help text, and whether a resume or a site may change it.

An entry is `Key(name, default, help, check, read_by, ...)`; `declaration.py` explains the fields.

Each algorithm and each optimizer reads only the group of keys that has its name. A key whose default is written as a
type is None by default, and takes None on the command line too: `--config.crossover.wire=None`.
"""

import math
from functools import partial

from crossover_jax.exchange.all_to_all import COLLECTIVES
from crossover_jax.exchange.wire import FEEDBACK_WIRES, GRADIENT_WIRES, WIRES
from crossover_jax.trainer.configs.declaration import ABSENT, Check, Key, Reader, group, one_of

COUNT = Check("at least 1", lambda value: value >= 1)
POSITIVE = Check("positive", lambda value: value > 0)  # as a limit or an interval, infinity means never
NOT_NEGATIVE = Check("at least 0", lambda value: value >= 0)
FACTOR = Check("finite and at least 0", lambda value: 0 <= value < math.inf)
SCALE = Check("finite and positive", lambda value: 0 < value < math.inf)
FRACTION = Check("from 0 to 1", lambda value: 0 <= value <= 1)
BELOW_1 = Check("at least 0 and below 1", lambda value: 0 <= value < 1)
PART = Check("above 0 and below 1", lambda value: 0 < value < 1)
WIRE = one_of(*WIRES)

# The keys that islands can fit to their data, and that `config.fitted` may therefore list.
SITE_RECIPE = ("dataset.sequence", "batch_size")  # each island has values of its own
RUN_RECIPE = ("epochs", "round_up_steps", "schedule.warmup")
NORM = "model.options.norm"
NOTHING_FITTED = "none"
FITTED_KEYS = Check(
    f"{NOTHING_FITTED}, or some of {','.join((*SITE_RECIPE, *RUN_RECIPE, NORM))}",
    lambda text: text == NOTHING_FITTED or set(text.split(",")) <= {*SITE_RECIPE, *RUN_RECIPE, NORM},
)

# Conditions for `read_by`. Setting a key whose condition is not met is a warning, or an error if the condition is
# strict.
_strict = partial(Reader, is_strict=True)
FILES = _strict("a run with --data", "dataset.name", lambda name: name == "files")
RECIPES = ("fashion_mnist", "mnist", "cifar10", "imagenet2012")  # the built-in data sets of images
TFDS = _strict(
    "a data set of TFDS that is not built in", "dataset.name", lambda name: name not in (*RECIPES, "text", "files")
)
COLUMNS = _strict(
    "a run with --data, or on a data set that is not built in,",
    "dataset.name",
    lambda name: name not in (*RECIPES, "text"),
)
SEQUENCES = _strict("a run on text", "dataset.name", lambda name: name in ("text", "files"))
NO_TEXT = _strict("a run on images", "dataset.name", lambda name: name != "text")
LORA = _strict("a run with --lora", "lora.rank", lambda rank: rank is not None)
CHECKPOINTS = _strict("a run with `config.checkpoint.every`", "checkpoint.every", lambda every: every is not None)
BY_TIME = -1  # the value of `checkpoint.every` that means saving by elapsed time
TIMED = Reader("a run with --config.checkpoint.every=-1", "checkpoint.every", lambda every: every == BY_TIME)
ROLLBACKS = _strict("a run with --config.on_nan=rollback", "on_nan", lambda action: action == "rollback")
WITH_DELTAS = ("crossover", "crossover_overlap", "multi_gossip", "outer")  # these read the key `relative`
RELATIVE = _strict(f"the algorithm {' or '.join(WITH_DELTAS)}", "algorithm", lambda name: name in WITH_DELTAS)
DEFAULT_GOSSIP = Reader("the algorithm crossover_overlap", "algorithm", lambda name: name == "crossover_overlap")
MESH = _strict("a run of `train`, not an island,", "is_island", lambda is_island: not is_island)
ISLANDS = Reader("an island", "is_island")
PEERS = Reader("a run of several workers", "has_peers")
NO_STEPS = Reader("a run with --config.steps=None", "steps", lambda steps: steps is None)
NO_EVAL_DATA = Reader("a run without --eval_data", "dataset.eval_data", lambda path: path is None)
DIRICHLET = Reader(
    "a run with --config.dataset.partition=dirichlet", "dataset.partition", lambda kind: kind == "dirichlet"
)
IMAGES = Reader("a run on images", "has_text", lambda has_text: not has_text)
AUGMENTS = Reader("a run on images, or a task with `preprocess`,", "can_augment")
TEXT = Reader("a run on text", "has_text")
LANGUAGE_MODEL = Reader("a language model on --data", "has_language_model")
HUB_MODEL = Reader("a model of the Hub", "has_hub_model")
HUB_DATA = Reader("a data set of the Hub", "dataset.data_dir", lambda path: str(path).startswith("hf://"))
ADAPTER = Reader("a run whose --model is an adapter", "has_adapter")
STREAMED = Reader("a run with --config.diloco.stream=True", "diloco.stream")
DURING = _strict("a run with --config.crossover.during=True", "crossover.during")
GOSSIP = Reader("a run with --config.outer.mix=crossover", "outer.mix", lambda mix: mix == "crossover")
DELTAS = Reader("a run of `train`, or an island with `config.crossover.wire`,", "can_send_deltas")
BATCH_NORM = Reader("a model with BatchNorm", "model.options.norm", lambda norm: norm == "batch")
MATRICES = Reader("a model with matrices or filters", "has_matrices")

_size = partial(Key, check=COUNT, if_none="chosen", is_layout=True, scope="site")
_axis = partial(Key, check=COUNT, is_open=True, on_resume="resize", is_layout=True, scope="site")
_of_site = partial(Key, on_resume="free", scope="site")
_of_host = partial(Key, on_resume="free", scope="host")  # digests identify the data, wherever they lie
_exchange = partial(Key, is_exchange=True)

GENERAL = [
    Key("seed", 0, "for the initial weights, the order of the data and dropout", NOT_NEGATIVE),
    Key("task", str, "--task: FILE:FUNCTION, which returns a `Task`, instead of a model and a data set", scope="site"),
    _size("num_workers", 8, "copies of the model; None: one per host or TPU slice", on_resume="resize", scope="run"),
    Key(
        "simulate",
        "auto",
        "yes: all workers on one device; no: no two on a device; auto: several on each if devices are too few",
        one_of("auto", "yes", "no"),
        on_resume="resize",
        scope="site",
    ),
    _axis("inner.fsdp", 1, "devices over which each worker's parameters and examples are sharded"),
    _axis("inner.tensor", 1, "devices of tensor parallelism, for models that define how to split their layers"),
    Key("batch_size", 256, "of all workers together; None: chosen", COUNT, if_none="chosen"),
    Key("period", 1, "steps per compiled call; logs, checkpoints and SIGTERM come between calls", COUNT, (MESH,)),
    _size("micro_batches", 1, "steps of gradient accumulation; None: 2,048 tokens per device"),
    Key("label_smoothing", 0.0, "probability that is spread evenly over the other classes", BELOW_1),
    Key("epochs", 10.0, "length of the run, unless you set `steps`", FACTOR, (NO_STEPS,)),
    Key("steps", int, "length of the run; None: from `epochs`", COUNT),
    Key(
        "round_up_steps",
        False,
        "fill up the last partial batch of `epochs`, and train it; chosen for your own data",
        read_by=(NO_STEPS,),
        is_open=True,
    ),
    Key(
        "fitted",
        NOTHING_FITTED,
        "the keys that islands fit to their sites, with commas; a new run takes those that you have not set",
        FITTED_KEYS,
        (ISLANDS,),
        is_open=True,
        on_resume="free",
    ),
    Key("log_every", 20, "steps between logged metrics, and between checks for NaN", COUNT, scope="site"),
    Key("eval_every", 1.0, "epochs; less if `early_stopping` could not act otherwise", POSITIVE, is_open=True),
    Key("min_evaluations", int, "lower `eval_every` until the run has so many, as sweeps do", COUNT, (MESH,)),
    Key(
        "eval_workers",
        True,
        "also score each worker's own model, which costs `num_workers` times as much",
        read_by=(MESH._replace(is_strict=False),),
        on_resume="free",
    ),
    Key(
        "sample_eval_workers",
        True,
        "before the last evaluation, estimate the workers' own scores from a sample",
        read_by=(MESH._replace(is_strict=False), Reader("a run with `config.eval_workers`", "eval_workers")),
        is_open=True,
        on_resume="free",
    ),
    _size("eval_batch_size", 1024, "on a mesh, a multiple of the number of devices; None: 2,048 tokens for each"),
    Key(
        "on_nan",
        "stop",
        "rollback returns to the last checkpoint, with the data in another order",
        one_of("stop", "rollback"),
        (MESH,),
        on_resume="free",
    ),
    Key("max_rollbacks", 2, "how often `on_nan` may go back", NOT_NEGATIVE, (ROLLBACKS,), on_resume="free"),
    Key(
        "early_stopping",
        int,
        "end after so many evaluations in a row without a new best score; None: never",
        COUNT,
        (MESH,),
        on_resume="free",
    ),
    _of_site(
        "checkpoint.every",
        100,
        "steps; -1, which new runs take: by `checkpoint.minutes`; None: no checkpoints, and nothing to resume from",
        Check(COUNT.requirement, lambda every: every == BY_TIME or COUNT.holds(every)),
        if_none="off",
        is_open=True,
    ),
    _of_site("checkpoint.minutes", 10.0, "between saves; at least ten times as long as a save", POSITIVE, (TIMED,)),
    _of_site("checkpoint.keep", 2, "the newest ones; that of the best model is kept too", COUNT, (CHECKPOINTS,)),
    _of_site(
        "checkpoint.single_replica",
        False,
        "store only the workers' mean, which is as small as AllReduce's checkpoint; resuming is then not exact",
        read_by=(CHECKPOINTS, MESH),
        is_open=True,
    ),
]

DATA = [
    Key("dataset.name", "fashion_mnist", "any labelled images of TFDS, or text; --data sets files", scope="site"),
    Key(
        "dataset.recipe",
        str,
        "the built-in data set whose augmentation and normalization to use; None: the preset's",
        one_of(*RECIPES),
        (TFDS,),
        is_open=True,
    ),
    _of_host("dataset.data_dir", "data", "--data: a folder; for text also a file or a pattern", if_none="off"),
    Key("dataset.train_split", "train", "in the notation of TFDS, such as train[:90%]"),
    Key("dataset.eval_split", "test", "the same, for evaluation"),
    Key(
        "dataset.prefer_test",
        False,
        "evaluate on `test` even beside a validation split; set by --config.dataset.eval_split=test",
        read_by=(FILES,),
        is_open=True,
        on_resume="free",  # the digest of the data tells whether the split has changed
        scope="site",
    ),
    _of_host("dataset.eval_data", str, "--eval_data; None: a validation folder, or a part held out", read_by=(FILES,)),
    Key("dataset.held_out", 0.05, "the fraction of --data to evaluate on, if no other", PART, (FILES, NO_EVAL_DATA)),
    _of_site("dataset.columns", str, "the roles of columns in --data; None: by their names", read_by=(COLUMNS,)),
    _of_site("dataset.encoding", str, "of text files in --data, such as cp1252; None: detected", read_by=(FILES,)),
    _of_site("dataset.accept", str, "flaws of the data to train with, as a refusal names them: skipped,unread"),
    Key("dataset.classes", str, "in order: cat,dog or a JSON list; None: those of the data", read_by=(FILES, IMAGES)),
    Key("dataset.pixel_range", str, "BLACK,WHITE of images with over 8 bits; None: fitted", read_by=(FILES, IMAGES)),
    _of_site(
        "dataset.revision",
        str,
        "commit of a data set of the Hub; None: the newest, which is recorded",
        read_by=(HUB_DATA,),
        follows=("dataset.data_dir",),
        is_open=True,
    ),
    _of_site(
        "dataset.date",
        str,
        "that a chat template prints, as 2025-01-31; None: the run's first day",
        read_by=(LANGUAGE_MODEL,),
        follows=("dataset.name",),
        is_open=True,
    ),
    Key(
        "dataset.partition",
        "iid",
        "dirichlet and by_label give each worker a fixed share of the examples, by their classes",
        one_of("iid", "dirichlet", "by_label"),
        (MESH,),
    ),
    Key(
        "dataset.alpha", 0.1, "Dirichlet concentration: the smaller, the fewer classes per worker", SCALE, (DIRICHLET,)
    ),
    Key("dataset.augment", False, "random shifts or crops, and flips, for longer runs", read_by=(NO_TEXT, AUGMENTS)),
    Key("dataset.sequence", 256, "tokens per example; bytes for the data set text", COUNT, (SEQUENCES, TEXT)),
    _of_host("dataset.num_threads", int, "that read images or a task's data; None: one for each core", COUNT),
]

MODEL = [
    Key("model.name", "resnet8", "--model: mlp, decoder, resnet50, ..., a folder or a name on the Hub", scope="site"),
    Key(
        "model.revision",
        str,
        "commit of a model of the Hub; None: the newest, which is recorded",
        read_by=(HUB_MODEL,),
        follows=("model.name",),
        is_open=True,
    ),
    Key("model.base", str, "of an adapter in --model; None: the one that it names", read_by=(ADAPTER,), scope="site"),
    Key(
        "model.base_revision",
        str,
        "the commit of that base",
        read_by=(ADAPTER,),
        follows=("model.name", "model.base"),
        is_open=True,
    ),
    Key("model.options", {}, "the model's own options, which differ between models: --config.model.options.width=32"),
    Key("model.options.dtype", ABSENT, "in which the model computes", scope="site"),
    Key("model.options.bn_groups", ABSENT, "parts of a batch that a ResNet normalizes apart", read_by=(BATCH_NORM,)),
    # These may change freely, because they affect only floating-point rounding, as a change of devices does.
    _of_site("model.options.remat", ABSENT, "activation checkpointing of language models; chosen by the memory"),
    _of_site("model.options.attention", ABSENT, "the attention kernel of a language model"),
    _of_site("model.options.splash_block", ABSENT, "tokens in a block of the attention kernel on TPUs; by default 512"),
    Key("lora.rank", int, "--lora; None: all weights are trained", COUNT, (FILES,), scope="terms"),
    Key("lora.alpha", float, "adapters are scaled by alpha / rank; None: twice the rank", SCALE, (LORA,)),
    Key("lora.targets", "all-linear", "or names with commas, such as q_proj,v_proj", read_by=(LORA,)),
    Key(
        "lora.check_end_of_turn",
        True,
        "if the base has never learned its end-of-turn token, end turns with a stop token that it has",
        read_by=(LORA._replace(is_strict=False),),
        is_open=True,
    ),
    Key(
        "master_weights",
        True,
        "train a task's bfloat16 and float16 parameters in float32; its loss still gets its own dtypes",
        read_by=(Reader("a run with --task", "task"),),
        is_open=True,
    ),
]

DECAYS = ("cosine", "polynomial", "constant")
SCHEDULE = [
    Key("schedule.learning_rate", 0.1, "the peak", FACTOR),
    Key("schedule.warmup", 0.1, "fraction of all steps", FRACTION),
    Key("schedule.decay", "cosine", "after the warm-up", one_of(*DECAYS)),
    *group("schedule.decay", "schedule.cosine", Key("end", 0.0, "fraction of the peak", FRACTION)),
    *group(
        "schedule.decay",
        "schedule.polynomial",
        Key("power", 2.2, "of the fraction of steps that is left", FACTOR),
        Key("end", 0.0025, "fraction of the peak", FACTOR),
        Key("tail", 0.0, "fraction of all steps, the last ones, that stay at this end", FRACTION),
    ),
]

ADAMS = ("adamw", "gossip_adamw", "oracle_adamw")
ADAM_KEYS = ("b1", "b2", "nesterov", "weight_decay")
# Maps an optimizer's variants, the plain one first, to the keys that they share: setting one sets it for all variants.
FAMILIES: dict[tuple[str, ...], tuple[str, ...]] = {
    ADAMS: ADAM_KEYS,
    ("lars", "gossip_lars"): ("momentum", "nesterov", "weight_decay", "coefficient"),
}
_MOMENTUM = Key("momentum", 0.9, "decay of the momentum", FRACTION)
_NESTEROV = Key("nesterov", False, "Nesterov momentum")
_WEIGHT_DECAY = Key("weight_decay", 5e-4, "of matrices, filters and tables only", FACTOR, (MATRICES,))
_LARS = (_MOMENTUM, _NESTEROV, _WEIGHT_DECAY, Key("coefficient", 0.0025, "the trust coefficient", FACTOR, (MATRICES,)))
_B1 = Key("b1", 0.9, "decay of Adam's first moment", BELOW_1)
_B2 = Key("b2", 0.95, "decay of Adam's second moment", BELOW_1)
_SHARED_B2 = Key("b2", 0.99, "the same; unless you set it, a new run takes `adamw.b2`", BELOW_1)
_PLAIN = Key(
    "plain",
    False,
    "do not correct AdamW under gossip, as a baseline; it needs up to √n times AllReduce's learning rate",
    read_by=(PEERS,),
    is_open=True,
)

OPTIMIZERS = [
    Key("optimizer", "sgd", "--optimizer: a group below, another of optax such as lion, FILE:FUNCTION", scope="terms"),
    Key("optimizer_options", {}, "keyword arguments of optax's or your own: --config.optimizer_options.b1=0.95"),
    Key("clip_norm", float, "maximum norm of the mean gradient, or else of a worker's own; None: off", POSITIVE),
    Key(
        "roles",
        str,
        "overrule what weights are to Muon, weight decay and LARS: fc/kernel=matrix,pos*=table,qkv/kernel=matrix:0:1+2",
    ),
    Key(
        "relative_steps",
        False,
        "scale each layer's step by the size of its weights, but for a classifier's head; chosen for pretrained ones",
        is_open=True,
    ),
    Key(
        "step_factor",
        1.0,
        "multiplies those steps, and the head's; 10 is chosen for pretrained classifiers",
        SCALE,
        (Reader("a run with `config.relative_steps`", "relative_steps"),),
        is_open=True,
    ),
    *group("optimizer", "sgd", _MOMENTUM, _NESTEROV, _WEIGHT_DECAY),
    *group(
        "optimizer",
        "lars",
        *_LARS,
        Key("average_norms", False, "trust ratios from norms averaged over workers", read_by=(PEERS,)),
    ),
    *group("optimizer", "gossip_lars", *_LARS),
    *group("optimizer", "adamw", _B1, _B2, _NESTEROV, _WEIGHT_DECAY, _PLAIN),
    *group("optimizer", "gossip_adamw", _B1, _SHARED_B2, _NESTEROV, _WEIGHT_DECAY),
    *group("optimizer", "oracle_adamw", _B1, _SHARED_B2, _NESTEROV, _WEIGHT_DECAY),
    *group(
        "optimizer",
        "muon",
        *(Key("beta", 0.95, "decay of Muon's momentum", BELOW_1), _B2, _WEIGHT_DECAY),
        Key("include", str, "matrices for Muon besides the hidden ones, by names with commas and *: fc,embed*"),
        Key("exclude", str, "hidden matrices that AdamW updates instead, named likewise"),
        Key(
            "version",
            2,
            "2 orthogonalizes in float32, and 3 in bfloat16; a new run takes 3 on accelerators that have bfloat16",
            Check("2 or 3", lambda version: version in (2, 3)),
            is_open=True,
        ),
    ),
]

_algorithm = partial(group, "algorithm", read_by=(PEERS,))
_seed = partial(Key, "seed", 0, "for the choice of peers", NOT_NEGATIVE)
_wire = partial(Key, "wire", str, "the dtype of messages; None: that of the parameters", WIRE)
_rounds = partial(Key, "rounds", 1, "exchanges in a row, each with other peers", COUNT)
_during = partial(Key, "during", False, "mix while the gradient is computed, not after the update")
_all_pairs = partial(
    Key, "all_pairs", True, "up to 128 workers send to all others, as one collective; on TPUs, False", is_open=True
)
_OUTER_STEP = (
    Key("learning_rate", 0.7, "of the outer step", FACTOR),
    Key("momentum", 0.5, "of the outer step", FRACTION),
)

ALGORITHMS = [
    _exchange("algorithm", "crossover", "or alone, d_psgd, a group below, FILE:FUNCTION", read_by=(PEERS,)),
    Key("algorithm_options", {}, "keyword arguments of your own algorithm: --config.algorithm_options.strength=0.5"),
    Key(
        "weighting",
        "data",
        "of islands with different data: every example alike, equal sites, or by their speed",
        one_of("data", "equal", "speed"),
        (ISLANDS,),
        is_open=True,
        scope="terms",
    ),
    Key("link", str, "--link: a worker's bandwidth, 100mbit or auto; it chooses the exchange", read_by=(MESH,)),
    _exchange(
        "relative",
        bool,
        "send weight deltas; None: in the default gossip, and if fine-tuning quantizes messages",
        read_by=(RELATIVE, PEERS, DELTAS),
    ),
    _exchange(
        "mean_rank",
        int,
        "directions of each matrix that all workers average exactly; None: chosen; 0: gossip without any all-reduce",
        NOT_NEGATIVE,
        (MESH, PEERS, Reader("an algorithm other than allreduce", "algorithm", lambda name: name != "allreduce")),
        follows=("algorithm",),
        is_open=True,
    ),
    _exchange(
        "overlap",
        True,
        "False: the default gossip, or what --link chooses, follows the update and hides nothing behind compute",
        read_by=(MESH, PEERS, DEFAULT_GOSSIP),
        follows=("algorithm",),
        is_open=True,
    ),
    *_algorithm(
        "allreduce",
        _exchange("wire", str, "the dtype of messages; None: float32", one_of(*GRADIENT_WIRES)),
        _exchange(
            "overlap", False, "average the gradients during the last backward pass", read_by=(MESH,), on_resume="free"
        ),
    ),
    *_algorithm(
        "crossover",
        _exchange("peers", 1, "workers that get each segment at once", COUNT, (MESH,)),
        Key("pool", "latin", "the kind of permutations", one_of("latin", "balanced", "derangements"), (MESH,)),
        Key("pool_size", int, "rounds in the pool; None: depends on the number of workers", COUNT, (MESH,)),
        Key("cut", "size", "rows cuts every large leaf by rows", one_of("size", "rows")),
        _exchange("segments", int, "equal parts of the model; None: one per round of the pool (rows: 8)", COUNT),
        _seed(read_by=(MESH,)),
        _wire(is_exchange=True, scope="terms"),
        _exchange("stream", 1, "4: each step sends a quarter of the model", COUNT, (MESH,)),
        Key("in_flight", int, "messages in flight at once; None: all, on CPU hosts one", COUNT, (MESH,)),
        _exchange("local_steps", 1, "optimizer steps per exchange", COUNT),
        _rounds(is_exchange=True),
        _exchange("momentum_rounds", int, "exchanges of the momentum; None: it stays local", COUNT, (MESH,)),
        Key("renew_every", int, "steps per reference, from which deltas are sent; None: off", COUNT, (MESH,)),
        _during(read_by=(MESH,), is_exchange=True),
        _exchange("ahead", False, "send the parameters plus a prediction of the update", read_by=(MESH, DURING)),
        _all_pairs(read_by=(MESH, DURING)),
    ),
    *_algorithm(
        "crossover_overlap",
        _exchange(
            "peers",
            3,
            "workers that get each segment; new runs take 1, and pure gossip beyond 8 workers 3",
            COUNT,
            is_open=True,
            on_resume="resize",
        ),
        _exchange("wire", "int8", "the dtype of messages", WIRE),
        _exchange("stream", 1, "4: each step sends a quarter of the model", COUNT),
        _all_pairs(),
        Key("collective", str, "None: all_to_all for workers of several GPUs", one_of(*COLLECTIVES), on_resume="free"),
    ),
    *_algorithm(
        "gossip",
        Key("topology", "ring", "torus, exponential or another that `describe` knows, or the file of a graph"),
        _during(),
        Key("drop", 0.0, "probability that a message is lost; the workers' mean is kept", BELOW_1),
        _wire(),
        Key("seed", 0, "for a random topology, and for lost messages", NOT_NEGATIVE),
    ),
    *_algorithm("crossover_phases", _during()),
    *_algorithm(
        "multi_gossip",
        _exchange("rounds", 3, "exchanges in a row, along the exponential graph", COUNT, on_resume="resize"),
        Key("wire", "int8", "the dtype of messages", WIRE),
    ),
    *_algorithm(
        "crossover_paper",
        Key("pool_size", 16, "rounds in the pool", COUNT),
        Key("segments", int, "equal parts of the model; None: cut at layers, like the paper", COUNT),
        Key("load_balanced", True, "False: each worker pulls from independent random peers"),
        _seed(),
    ),
    *_algorithm("local_sgd", Key("local_steps", 1, "steps per average", COUNT)),
    *_algorithm("sgp", Key("peers", 1, "messages per round", COUNT)),
    *_algorithm(
        "outer",
        _exchange("mix", "crossover", "average makes it DiLoCo", one_of("crossover", "average")),
        _exchange("every", 16, "inner steps, after which SGD with momentum takes an outer step on their change", COUNT),
        *_OUTER_STEP,
        Key("nesterov", True, "Nesterov momentum in the outer step"),
        Key("overlap", False, "exchange what the inner steps began with; it overlaps them if `period` is `every`"),
        _exchange("stream", False, "at each step, one of `every` segments takes its outer step"),
        _wire(is_exchange=True),
        _rounds(is_exchange=True),
        _seed(read_by=(GOSSIP,)),
    ),
    *_algorithm(
        "diloco",
        _exchange("every", 20, "inner steps, after which an outer step is taken on their mean change", COUNT),
        _exchange(
            "stream",
            False,
            "one segment takes its outer step in each step; a new run takes True, except between CPU hosts, with "
            "`isotropic`, and if `every` is below four times `delay`",
            is_open=True,
        ),
        Key("delay", 2, "steps after which a streamed outer step arrives", NOT_NEGATIVE, read_by=(STREAMED,)),
        Key("learning_rate", 1.0, "of the outer step", FACTOR),
        Key("momentum", 0.5, "of the outer step, in Nesterov's form", FRACTION),
        Key("isotropic", False, "first give each matrix of the mean change equal singular values (IsoLoCo), for AdamW"),
        Key("wire", "int2", "the encoding of messages; float32: exact", one_of(*FEEDBACK_WIRES)),
        Key("error_decay", 0.9, "the share of the quantization error that is sent later; 0: none", FRACTION),
        Key("refuse_outliers", True, "leave out changes whose norm is far above the others'", is_open=True),
        Key(
            "offload",
            bool,
            "keep an island's outer state in its hosts' memory; None: if the compiled step leaves no room for it",
            read_by=(ISLANDS,),
            on_resume="free",
            scope="site",
        ),
    ),
    *_algorithm(
        "noloco",
        Key("every", 16, "inner steps", COUNT),
        *_OUTER_STEP,
        Key("pool_size", 16, "rounds of random pairs", COUNT),
        _seed(),
    ),
    *_algorithm(
        "des_loc",
        Key("every", 1, "steps per exchange of the parameters", COUNT),
        Key("first_every", 3, "exchanges of the parameters per exchange of Adam's first moment", COUNT),
        Key("second_every", 6, "and per exchange of its second moment", COUNT),
        *(_rounds(), _wire(), _seed()),
    ),
]

SECTIONS = {
    "General": GENERAL,
    "Data": DATA,
    "Model": MODEL,
    "Schedule": SCHEDULE,
    "Optimizers": OPTIMIZERS,
    "Algorithms": ALGORITHMS,
}
KEYS = {key.name: key for section in SECTIONS.values() for key in section}
OPTION_GROUPS = tuple(name for name, key in KEYS.items() if key.value_type is dict)  # groups with free-form keys
DEFAULTS = {name: key.default_value for name, key in KEYS.items() if not name.startswith(OPTION_GROUPS)}
# Flags that stand for keys. Config files and `load_config` take these names too.
SHORT = {
    "task": "task",
    "model": "model.name",
    "data": "dataset.data_dir",
    "eval_data": "dataset.eval_data",
    "lora": "lora.rank",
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


def optimizer_family(optimizer: str) -> tuple[str, ...]:
    """Return the names of all variants in the optimizer's family, or an empty tuple."""
    return next((forms for forms in FAMILIES if optimizer in forms), ())


def keys_with(**fields: object) -> list[str]:
    """List the config keys whose declarations have these field values.

    >>> keys_with(scope="host")
    ['dataset.data_dir', 'dataset.eval_data', 'dataset.num_threads']
    """
    return [name for name, key in KEYS.items() if all(getattr(key, field) == fields[field] for field in fields)]
