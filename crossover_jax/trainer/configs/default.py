"""Every key of the config, with its default and its meaning. The other files in this folder change some of them.

    crossover-jax train --config=fashion_mnist --config.crossover.wire=int8

Each algorithm and each optimizer reads only the group of keys that has its name. Groups that are not chosen must keep
their defaults. Optional keys are None, on the command line too: `--config.crossover.wire=None`.
"""

import ml_collections
from ml_collections.config_dict import placeholder

from crossover_jax.trainer.configs.config import Config


def get_config() -> Config:
    config = Config()
    config.seed = 0  # for the first parameters, the order of the data and dropout
    config.task = placeholder(str)  # --task: FILE:FUNCTION, which returns a `Task`, instead of a model and a data set
    config.num_workers = 8  # copies of the model; None: one for each host
    config.simulate = "auto"  # "yes": all workers on one device; "no": a mesh; "auto": "yes" where there is one device

    # For workers of several devices: these axes shard a worker's parameters; all axes but `tensor` split its examples.
    config.inner = ml_collections.ConfigDict()
    config.inner.fsdp = 1  # devices over which each worker's parameters are sharded
    config.inner.tensor = 1  # for models that define how to split their layers (decoder)

    config.batch_size = 256  # of all workers together; None: eight for each, or one for each device
    config.period = 1  # steps per compiled call; metrics, evaluations, checkpoints and SIGTERM come between calls
    config.micro_batches = 1  # parts of a batch whose gradients are accumulated; None: 2,048 tokens per device
    config.label_smoothing = 0.0  # probability that is spread evenly over the other classes
    config.epochs = 10.0  # length of the run, unless `steps` is set
    config.steps = placeholder(int)  # None: from `epochs`
    config.log_every = 20  # steps
    config.eval_every = 1.0  # epochs
    config.eval_workers = True  # also score each worker's own model, which costs `num_workers` times as much
    config.eval_batch_size = 1024  # on a mesh, a multiple of the number of devices; None: 2,048 tokens for each
    config.on_nan = "stop"  # or "rollback": return to the last checkpoint, with the data in another order
    config.max_rollbacks = 2  # how often `on_nan="rollback"` may go back

    config.checkpoint = ml_collections.ConfigDict()
    config.checkpoint.every = 100  # steps; None: no checkpoints, and nothing to resume from
    config.checkpoint.keep = 2  # the newest ones; the one with the best averaged model is kept too

    config.dataset = ml_collections.ConfigDict()
    config.dataset.name = "fashion_mnist"  # or "mnist", "cifar10", "imagenet2012", "text"; --data sets "files"
    config.dataset.data_dir = "data"  # --data: a folder of images; for text a file, a folder or a pattern
    config.dataset.train_split = "train"  # in the notation of TFDS, such as "train[:90%]"
    config.dataset.eval_split = "test"  # the same, for evaluation
    config.dataset.eval_data = placeholder(str)  # --eval_data; None: a validation folder, or a part held out
    config.dataset.held_out = 0.05  # the fraction of --data that is held out for evaluation if there is no other
    config.dataset.columns = placeholder(str)  # the roles of columns in --data; None: by their names
    config.dataset.encoding = placeholder(str)  # of text files in --data, such as "cp1252"; None: detected
    config.dataset.classes = placeholder(str)  # of images, in order: "cat,dog" or a JSON list; None: those of the data
    config.dataset.pixel_range = placeholder(str)  # "BLACK,WHITE" of images with over 8 bits; None: fitted to the data
    config.dataset.revision = placeholder(str)  # commit of a data set of the Hub; None: the newest, which is recorded
    config.dataset.date = placeholder(str)  # that a chat template prints, as "2025-01-31"; None: the run's first day
    config.dataset.reader_version = 2  # the rules by which --data is read; a stored run keeps its own
    config.dataset.augment = False  # random shifts or crops, and flips; they pay off in longer runs
    config.dataset.sequence = 256  # tokens per example; bytes for the data set "text"
    config.dataset.num_threads = placeholder(int)  # that read images or a task's data; None: one for each core

    config.model = ml_collections.ConfigDict()
    config.model.name = "resnet8"  # --model: "mlp", "decoder", "resnet50", ...; with --data a folder or Hub name too
    config.model.revision = placeholder(str)  # commit of a model of the Hub; None: the newest, which is recorded
    config.model.base = placeholder(str)  # the base of an adapter in --model; None: the one that it names
    config.model.base_revision = placeholder(str)  # its commit, like `revision`
    # The model's own options, which differ between models: --config.model.options="{'hidden': (32,)}".
    config.model.options = ml_collections.ConfigDict()

    config.lora = ml_collections.ConfigDict()  # for language models of Hugging Face
    config.lora.rank = placeholder(int)  # --lora; None: all weights are trained
    config.lora.alpha = placeholder(float)  # adapters are scaled by alpha / rank; None: twice the rank
    config.lora.targets = "all-linear"  # or names with commas, such as "q_proj,v_proj"

    add_schedule(config)
    add_optimizers(config)
    add_algorithms(config)
    config.leave_open("inner.fsdp", "inner.tensor", "model.revision", "model.base_revision", "dataset.revision")
    config.leave_open("dataset.date", "dataset.reader_version", "narrow_reference", "weighting")
    return config


def add_schedule(config: ml_collections.ConfigDict) -> None:
    """The learning rate over time, for every optimizer."""
    config.schedule = ml_collections.ConfigDict()
    config.schedule.learning_rate = 0.1  # the peak
    config.schedule.warmup = 0.1  # fraction of all steps
    config.schedule.decay = "cosine"  # or "polynomial"

    config.schedule.cosine = ml_collections.ConfigDict()
    config.schedule.cosine.end = 0.0  # fraction of the peak

    config.schedule.polynomial = ml_collections.ConfigDict()
    config.schedule.polynomial.power = 2.2
    config.schedule.polynomial.end = 0.0025  # fraction of the peak
    config.schedule.polynomial.tail = 0.0  # fraction of all steps, the last ones, that stay at this end


def add_optimizers(config: ml_collections.ConfigDict) -> None:
    """Weight decay applies to matrices and filters only."""
    config.optimizer = "sgd"  # or "lars", "adamw", "gossip_adamw", "oracle_adamw", "muon"
    config.clip_norm = placeholder(float)  # maximum gradient norm of a worker ("allreduce": of the average); None: off

    config.sgd = ml_collections.ConfigDict()
    config.sgd.momentum = 0.9
    config.sgd.nesterov = False
    config.sgd.weight_decay = 5e-4

    config.lars = ml_collections.ConfigDict()
    config.lars.momentum = 0.9
    config.lars.nesterov = False
    config.lars.weight_decay = 5e-4  # scaled with the learning rate
    config.lars.coefficient = 0.0025  # the trust coefficient
    config.lars.average_norms = False  # trust ratios from norms averaged over workers

    config.adamw = ml_collections.ConfigDict()
    config.adamw.b1 = 0.9
    config.adamw.b2 = 0.95
    config.adamw.nesterov = False
    config.adamw.weight_decay = 5e-4

    config.gossip_adamw = ml_collections.ConfigDict()  # estimates the second moment of the average gradient
    config.gossip_adamw.b1 = 0.9
    config.gossip_adamw.b2 = 0.99
    config.gossip_adamw.weight_decay = 5e-4

    config.oracle_adamw = ml_collections.ConfigDict()  # computes that second moment by an all-reduce: only to compare
    config.oracle_adamw.b1 = 0.9
    config.oracle_adamw.b2 = 0.99
    config.oracle_adamw.weight_decay = 5e-4

    config.muon = ml_collections.ConfigDict()  # for a decoder's layers; all else uses AdamW with Nesterov momentum
    config.muon.beta = 0.95
    config.muon.b2 = 0.95  # for AdamW
    config.muon.weight_decay = 5e-4


def add_algorithms(config: ml_collections.ConfigDict) -> None:
    """The algorithms "alone", "allreduce" and "d_psgd" have no keys of their own."""
    config.algorithm = "crossover"  # --algorithm: also "alone", "allreduce", "d_psgd", a group below, FILE:FUNCTION
    # The keyword arguments of an algorithm of your own: --config.algorithm_options.strength=0.5.
    config.algorithm_options = ml_collections.ConfigDict()
    config.weighting = "data"  # of islands with different data: every example alike; or "equal" sites; or by "speed"
    config.link = placeholder(str)  # --link: a worker's bandwidth, "100mbit" or "auto"; it chooses the exchange
    # Send differences to the first weights ("crossover", "outer"). None: to fine-tune given weights on a narrow wire.
    config.differences = placeholder(bool)
    config.narrow_reference = True  # hold those first weights in the dtype of a language model's files; False: float32

    config.crossover = ml_collections.ConfigDict()
    config.crossover.pool = "latin"  # or "balanced", "derangements"
    config.crossover.pool_size = placeholder(int)  # rounds in the pool; None: depends on the number of workers
    config.crossover.cut = "size"  # or "rows": cut every large leaf by rows
    config.crossover.segments = placeholder(int)  # equal parts of the model; None: one per pool round ("rows": 8)
    config.crossover.seed = 0  # for pool and table
    config.crossover.wire = placeholder(str)  # of messages: "bfloat16", "float16", "int8", "int4"; None: unchanged
    config.crossover.stream = 1  # 4: each step sends a quarter of the model
    config.crossover.in_flight = placeholder(int)  # messages in flight at once; None: all, on CPU hosts one
    config.crossover.local_steps = 1  # optimizer steps per exchange
    config.crossover.rounds = 1  # exchanges in a row, each with other peers
    config.crossover.momentum_rounds = placeholder(int)  # exchanges of the momentum; None: it stays local
    config.crossover.renew_every = placeholder(int)  # steps per reference; differences to it are sent; None: off
    config.crossover.during = False  # mix while the gradient is computed, not after the update

    config.crossover_phases = ml_collections.ConfigDict()
    config.crossover_phases.during = False  # as `crossover.during`

    config.crossover_paper = ml_collections.ConfigDict()
    config.crossover_paper.pool_size = 16
    config.crossover_paper.segments = placeholder(int)  # equal parts of the model; None: cut at layers, like the paper
    config.crossover_paper.load_balanced = True  # False: each worker pulls from independent random peers
    config.crossover_paper.seed = 0

    config.local_sgd = ml_collections.ConfigDict()
    config.local_sgd.local_steps = 1  # steps per average

    config.sgp = ml_collections.ConfigDict()
    config.sgp.peers = 1  # messages per round

    # DiLoCo and its relatives: after every `every` inner steps, SGD with momentum takes an outer step on their change.
    config.outer = ml_collections.ConfigDict()
    config.outer.mix = "crossover"  # or "average": DiLoCo
    config.outer.every = 16  # inner steps
    config.outer.learning_rate = 0.7  # of the outer step
    config.outer.momentum = 0.5
    config.outer.nesterov = True
    config.outer.overlap = False  # exchange what the inner steps began with, so that the exchange can overlap them
    config.outer.stream = False  # at each step, one of `every` segments takes its outer step
    config.outer.wire = placeholder(str)  # as `crossover.wire`
    config.outer.rounds = 1  # exchanges per outer step
    config.outer.seed = 0

    # Algorithms of others, for comparison (`core/others.py`).
    config.noloco = ml_collections.ConfigDict()
    config.noloco.every = 16  # inner steps
    config.noloco.learning_rate = 0.7
    config.noloco.momentum = 0.5
    config.noloco.pool_size = 16  # rounds of random pairs
    config.noloco.seed = 0

    config.des_loc = ml_collections.ConfigDict()
    config.des_loc.every = 1  # steps per exchange of the parameters
    config.des_loc.first_every = 3  # parameter exchanges per exchange of Adam's first moment
    config.des_loc.second_every = 6  # and per exchange of its second moment
    config.des_loc.rounds = 1  # as `crossover.rounds`
    config.des_loc.wire = placeholder(str)  # as `crossover.wire`; the moments need float32
    config.des_loc.seed = 0
