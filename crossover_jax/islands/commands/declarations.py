"""Declares the commands of islands, and what they add to the core's commands.

Every start of `crossover-jax` reads this file by itself, so it imports nothing of the islands.
"""

from collections.abc import Mapping, Sequence

from crossover_jax.commands import tools, training
from crossover_jax.commands.declaration import Command, Entry, Flag, path, switch
from crossover_jax.commands.plain_flags import PLAIN_FLAGS, list_plain_flags

# island

ROSTER = Flag("--roster", "ROSTER", "the peers: a directory, dns:NAME:PORT or a=HOST:PORT,b=HOST:PORT", path)
JOIN = Flag("--join", "HOST:PORT", "instead of --roster: any island of the run, which tells the members and settings")
NAME = Flag("--name", "NAME", "name of this island, unique in the run")
KEYS = Flag("--keys", "DIR", "use TLS, with the keys that `crossover-jax islands keys` made", path)
PLAIN_TEXT = switch("--plain_text", "use no TLS: anyone who reaches the port can change the model")
BIND = Flag(
    "--bind",
    "HOST:PORT",
    "where this island listens; with --join, leave it out to only dial out (default: 127.0.0.1:0)",
)
ADVERTISE = Flag("--advertise", "HOST:PORT", "where others reach this island, if not at --bind")
PATIENCE = Flag("--patience", "S", "seconds after which an absent island counts as gone", float, 60.0)
FOUND = switch(
    "--found",
    "start the run from the seed if it has not begun, or with --nofound never (default: its directory decides)",
    default=None,
)
TIMEOUT = Flag("--timeout", "S", "seconds without progress after which a link has failed", float, 10.0, is_rare=True)
PACE_MS = Flag("--pace_ms", "MS", "shortest time of a step, to simulate an accelerator", float, 0.0, is_rare=True)
STEP_LOG = Flag("--step_log", "FILE", "write one line per step: time, clock, seconds, loss", path, is_rare=True)
WAIT = Flag("--wait", "S", "seconds to wait for a missing island, or inf (default: 5 times --patience)", float)
WEIGHT = Flag("--weight", "W", "multiplies what this island's data count for", float, 1.0, is_rare=True)
LOCAL_BATCH_SIZE = Flag(
    "--local_batch_size", "N", "examples per step of this island (default: its part of the batch)", int, is_rare=True
)

ISLAND = Command(
    "island",
    "train one island: a process that exchanges with its peers and waits for none",
    """Train one of the --num_workers islands of a run. Islands exchange in the background, and may join, leave
    or fail at any time. The same command resumes an island. It needs --name, one of --roster, --join and --found, and
    --keys or --plain_text. Data are fetched as by `train`.""",
    (
        ROSTER,
        JOIN,
        NAME._replace(required=True),
        KEYS,
        PLAIN_TEXT,
        *list_plain_flags(),
        training.CONFIG,
        training.CONFIG_KEY,
        training.WORKDIR._replace(
            help="folder or gs:// URL of this island alone (default: runs/island-NAME); on a resume, only "
            "the keys in --allow_config_change=KEY,KEY may differ"
        ),
        BIND,
        ADVERTISE._replace(is_rare=True),
        PATIENCE,
        WAIT,
        WEIGHT,
        LOCAL_BATCH_SIZE,
        FOUND,
        TIMEOUT,
        PACE_MS,
        STEP_LOG,
        *(
            flag._replace(is_rare=True)
            for flag in (training.ALLOW_CONFIG_CHANGE, training.TRUST_CODE, training.PROFILE, training.WANDB)
        ),
        *training.PROCESS_FLAGS,
        training.VERBOSITY,
    ),
    (
        "--roster=runs/roster --name=a --plain_text --num_workers=2 &",
        "--roster=runs/roster --name=b --plain_text --num_workers=2",
    ),
    is_resumable=True,
)

# islands

ISLANDS = Command(
    "islands",
    "show all islands of a run",
    """Show all islands: live in a terminal, until Ctrl-C, and once elsewhere. It needs --keys or --plain-text. The
    command `crossover-jax islands keys DIR NAME ...` makes the keys.""",
    (
        Flag("roster", "ROSTER", "a directory, dns:NAME:PORT, a=HOST:PORT,b=HOST:PORT or join:HOST:PORT", path),
        Flag("--keys", "DIR", "where ca.crt and the key of 'observer' are", path),
        switch("--plain-text", "the run does not use TLS"),
        switch("--json", "print everything that the islands say, as JSON"),
        Flag("--every", "S", "seconds between updates", float, 2.0),
    ),
    ("runs/roster --plain-text",),
)
ISLAND_KEYS = Command(
    "islands keys",
    "make the keys with which islands use TLS",
    """Make the run's certificate authority, unless DIR has one, and a key and a certificate for each name. An island
    needs ca.crt, NAME.crt and NAME.key. Keep ca.key to yourself.""",
    (
        Flag("directory", "DIR", "where the keys are, or will be", path),
        Flag("names", "NAME", "name of an island", nargs="+"),
        Flag("--days", "N", "days that certificates are valid", float, 90.0),
    ),
    ("keys a b",),
)

# The core's commands, for islands too

LAUNCH = Command(
    "launch",
    "run several processes or islands on this machine, and restart those that are killed",
    f"""Run one job of several processes on this machine, with CPU devices, or several islands. Islands are named a, b,
    c, ..., each with a folder below --workdir, and get temporary keys unless --keys or --plain_text follows `--`.
    All listen only on the loopback. Without --workdir, the launcher makes a folder in runs/ and says which.

    With --islands, any command may follow `--`. It chooses its own devices, and gets the variables CJ_ISLAND_* that
    `islands.Member.from_env` reads.

    {tools.ABOUT_RESTARTS}""",
    (
        Flag("--processes", "N", "processes of the job, or of each island (default: 2, or 1 per island)", int),
        Flag("--islands", "N", "run so many islands instead of one job", int, 0),
        Flag("--devices-per-process", "N", "virtual CPU devices of a process (default: 4, or 1 in an island)", int),
        *tools.RESTART_FLAGS,
        Flag("--roster", "DIR", "where the islands of a command find each other (default: new, in runs/)", path),
        Flag("train_flags", "-- TRAIN_FLAGS", "flags of `train`; with --islands of `island`, or a command", nargs="*"),
    ),
    (
        "--processes 4 --devices-per-process 1 -- --num_workers=4",
        "--islands 2 --restarts 3 -- --workdir=runs/islands",
        "--islands 2 --restarts 3 --roster=runs/roster -- python train.py",
    ),
)
EXPORT = tools.EXPORT._replace(
    flags=(
        *tools.EXPORT.flags,
        Flag("--roster", "ROSTER", "export the mean of these running islands; WORKDIR is that of one", path),
        Flag("--keys", "DIR", "with --roster: the keys that `crossover-jax islands keys` made", path),
        switch("--plain_text", "with --roster: the islands use no TLS"),
    )
)
REPORT = tools.REPORT._replace(
    flags=(
        tools.REPORT.flags[0]._replace(help="folder or gs:// URL of runs or islands"),
        *tools.REPORT.flags[1:],
    )
)
_LINK = PLAIN_FLAGS["--link"]
_IN_PLACE_OF = {
    _LINK.name: (),
    training.TOPOLOGY.name: (
        training.TOPOLOGY,
        switch("--island", "the devices are those of one island, not of a mesh"),
    ),
    training.STEP_TIME.name: (
        training.STEP_TIME._replace(help=f"{training.STEP_TIME.help}, and an island's period in steps"),
        _LINK._replace(help="of an island, as 1gbit: say its period and the time to join"),
        Flag("--round_trip_ms", "MS", "of an island's link (default: 100)", float, is_rare=True),
    ),
}
PREFLIGHT = training.PREFLIGHT._replace(
    flags=tuple(new for flag in training.PREFLIGHT.flags for new in _IN_PLACE_OF.get(flag.name, [flag]))
)
DRY_RUN_ADVICE = "; `preflight --island` checks the settings of an island"


def has_command(words: Sequence[str]) -> bool:
    """Return whether the arguments of `launch` have a program to run after `--`, instead of the trainer's flags.

    >>> has_command(["--islands=2", "--", "python", "train.py"]), has_command(["--", "--config", "lm"])
    (True, False)
    """
    trailing = words[words.index("--") + 1 :] if "--" in words else []
    return bool(trailing) and not trailing[0].startswith("-")


def entries(commands: Mapping[str, Command]) -> Sequence[Entry]:
    """Return the commands of islands, and those of the core that take islands too."""
    del commands
    return (
        Entry(ISLAND, "crossover_jax.islands.trainer.command:main"),
        Entry(ISLANDS, "crossover_jax.islands.commands.observe:view_main", lambda words: False),
        Entry(ISLAND_KEYS, "crossover_jax.islands.commands.observe:keys_main", lambda words: False),
        Entry(LAUNCH, "crossover_jax.islands.launch.command:main", lambda words: not has_command(words)),
        Entry(PREFLIGHT, "crossover_jax.islands.trainer.preflight:main"),
        Entry(EXPORT, "crossover_jax.islands.trainer.export:main"),
        Entry(tools.EVAL, "crossover_jax.islands.trainer.evaluation:main"),
        Entry(REPORT, "crossover_jax.islands.trainer.report:main"),
    )
