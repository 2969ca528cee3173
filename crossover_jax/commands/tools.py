"""Declares the flags and help of `launch`, `eval`, `export`, `doctor` and other commands that take no config.

Their implementations are elsewhere, and are imported only when they run.
"""

from crossover_jax.commands.declaration import Command, Flag, path, switch
from crossover_jax.commands.training import ALLOW_CONFIG_CHANGE, TRUST_CODE

ABOUT_RESTARTS = """What was killed or preempted restarts from its last checkpoint; what ends with an error does not.
    SIGTERM makes all processes save and end, and a second one kills them. The exit code is that of the first process
    that fails, or 128 + the signal that killed it."""
RESTART_FLAGS = (
    Flag("--restarts", "N", "how often to restart at most", int, 0),
    switch("--shrink", "restart a job without the processes that were killed"),
    Flag("--grace", "S", "seconds that processes get to end, after a failure or a signal", float, 120.0),
)
LAUNCH = Command(
    "launch",
    "run several processes on this machine, and restart those that are killed",
    f"""Run one job of several processes on this machine, with CPU devices. All listen only on the loopback. Without
    --workdir, the launcher makes a folder in runs/ and says which.

    {ABOUT_RESTARTS}""",
    (
        Flag("--processes", "N", "processes of the job (default: 2)", int),
        Flag("--devices-per-process", "N", "virtual CPU devices of a process (default: 4)", int),
        *RESTART_FLAGS,
        Flag("train_flags", "-- TRAIN_FLAGS", "flags of `train`", nargs="*"),
    ),
    ("--processes 4 --devices-per-process 1 -- --num_workers=4",),
)


LAUNCH_FILES = Command(
    "launch-files",
    "write the launch files for Slurm, Kubernetes and TPU pods into a folder",
    "Write the shipped launch files into a folder, to be edited for your cluster, and print their paths.",
    (
        Flag("directory", "DIR", "where to write them", path),
        Flag("names", "NAME", "only the files with these names (default: all)", nargs="*"),
    ),
    ("launch", "launch tpu_pod.sh"),
)

BATCH_NORM = ("recalibrate", "average")
EVALUATE = ("auto", "yes", "no")
EXPORT_DTYPES = ("float32", "bfloat16", "float16")
ALLOW_CHANGE = ALLOW_CONFIG_CHANGE._replace(help="accept a changed `task` or `tokenizer`")
RUN_INPUTS = (
    Flag("--data_dir", "DIR", "where the data are (default: as in the run)", path),
    Flag("--base", "MODEL", "where the model that the run began from is (default: as in the run)", path),
    Flag("--task", "FILE:FUNCTION", "where a task of your own is (default: as in the run)"),
    Flag("--algorithm", "FILE:FUNCTION", "the same for an algorithm of your own"),
    TRUST_CODE,
)
EVAL = Command(
    "eval",
    "score a run's checkpoint or an export on held-out data",
    """Print the metrics of a checkpoint or an export, on the run's held-out data or on other data. Nothing in RUN
    changes. A checkpoint is scored with the BatchNorm statistics of training, which `export` may recompute. A run's own
    --task or --algorithm is imported only if you have trained with the same files, or with --trust_code.""",
    (
        Flag("run", "RUN", "the folder or gs:// URL of a run or an export", path),
        Flag("--split", "SPLIT", "another split of the data set, such as validation or train[:1000]"),
        Flag("--eval_data", "PATH", "other files, for a run on --data", path),
        Flag("--step", "N|best|last", "which checkpoint of a run", default="last"),
        Flag("--workers", "mean|I", "a run's averaged model, or that of worker I", default="mean"),
        ALLOW_CHANGE._replace(help="score even if the run's `data`, `task` or `tokenizer` has changed"),
        *RUN_INPUTS,
    ),
    ("runs/first", "runs/first --step=best --split=train", "models/first"),
)
EXPORT = Command(
    "export",
    "write one model of a run, for transformers and peft, or for flax and orbax",
    """Export one model from a run's checkpoint, with a model card, README.md, that has the lines that load it. A model
    of the Hub becomes such a folder again; any other an orbax checkpoint. No worker ever ran the averaged model,
    so its BatchNorm statistics are recomputed unless --batch_norm=average. A run's own --task or --algorithm is
    imported only if you have trained with the same files, or with --trust_code.""",
    (
        Flag("workdir", "WORKDIR", "the folder or gs:// URL of a run", path),
        Flag("out", "OUT", "a new or empty folder, or such a gs:// URL", path),
        Flag("--step", "N|best|last", "which checkpoint", default="last"),
        switch("--merge", "fold an adapter into its base model"),
        Flag("--dtype", "TYPE", "float32, bfloat16 or float16 (default: as trained)", choices=EXPORT_DTYPES),
        Flag(
            "--evaluate", "auto|yes|no", "auto: a large model has the run's metrics", default="auto", choices=EVALUATE
        ),
        Flag("--workers", "mean|I", "the averaged model, or that of worker I", default="mean"),
        Flag(
            "--batch_norm",
            "HOW",
            "`recalibrate` the statistics, or `average` the workers'",
            default="recalibrate",
            choices=BATCH_NORM,
        ),
        Flag("--examples", "N", "training examples for recalibration", int, 8192),
        *RUN_INPUTS,
        ALLOW_CHANGE._replace(is_rare=True),
    ),
    ("runs/first models/first", "runs/first models/worker_3 --step=best --workers=3"),
)

REPORT = Command(
    "report",
    "write one HTML page about one or several runs",
    """Write one self-contained HTML page about runs: results, curves, which workers exchange, and settings. A run in
    progress is shown up to its latest row.

    With --out, .pdf, .svg or .png gives only the figure, and .csv or .tex only the table.""",
    (
        Flag("workdirs", "WORKDIR", "folder or gs:// URL of runs", path, nargs="+"),
        Flag("--out", "FILE", "a file or gs:// URL, in the format of its suffix (default: WORKDIR/report.html)", path),
    ),
    ("runs/first", "runs/crossover runs/allreduce --out=~/both.html"),
)

DATA = ("fashion_mnist", "mnist", "cifar10", "imagenet2012", "gcide")
PREPARE = Command(
    "prepare",
    "prepare a data set or a corpus for training",
    """Prepare a data set as TFDS would, without TensorFlow. The corpus gcide becomes DIR/gcide.txt, for
    --dataset=text --data_dir=DIR/gcide.txt.

    Raw files that are not in --manual_dir may be fetched, with `apt-get download` or from the web, unless
    CROSSOVER_JAX_OFFLINE=1 is set.""",
    (
        Flag("name", "NAME", ", ".join(DATA), choices=DATA),
        Flag("--data_dir", "DIR", "folder or gs:// URL for prepared data sets and text", path, "data"),
        Flag("--manual_dir", "DIR", "folder with the raw files", path),
        Flag("--from_tfrecord", "DIR", "a data_dir that holds the data set as TFRecord, to convert", path),
        Flag("--num_shards", "N", "files per split (default: by size, as TFDS decides)", int),
    ),
    ("fashion_mnist", "cifar10 --manual_dir=~/Downloads"),
)


DOCTOR = Command(
    "doctor",
    "check in minutes that training works on these devices",
    "Train a tiny model on these devices and compare it with the CPU's, check and time exchanges, and print a table "
    "for bug reports. On a cluster, run it in every process. The exit code is 1 if a check fails.",
    (
        Flag("--workers", "N", "number of workers (default: one per host; on one host, sharded ones)", int),
        Flag("--megabytes", "MB", "size of the timed model and messages (default: chosen for the link)", float),
        Flag("--devices", "N", "virtual CPU devices of this process", int),
        Flag("--coordinator", "HOST:PORT", "where the first of several processes listens"),
        Flag("--processes", "N", "how many processes there are", int),
        Flag("--process", "I", "index of this process", int),
        switch("--distributed", "let JAX find the other processes, as on a pod"),
        Flag("--timeout", "SECONDS", "after which a check that does not answer fails", float, 300.0),
        Flag("--workdir", "DIR", "a folder that all hosts mount, to try a checkpoint in", path),
        Flag("--out", "FILE", "write everything that was found as JSON", path),
        Flag("--report", "FILE", "write Markdown to send us, without host names, addresses or paths", path),
        Flag("--profile", "DIR", "record overlapped steps, and read how long devices wait", path),
    ),
    ("", "--devices 8", "--distributed --report doctor.md"),
)
