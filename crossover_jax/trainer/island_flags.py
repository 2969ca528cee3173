"""The flags that only `island` has."""

from absl import flags

ROSTER = flags.DEFINE_string("roster", None, "The peers: a directory, dns:NAME:PORT, or a=HOST:PORT,b=HOST:PORT.")
NAME = flags.DEFINE_string("name", None, "Name of this island, unique in the run.")
BIND = flags.DEFINE_string("bind", "127.0.0.1:0", "host:port on which this island listens.")
ADVERTISE = flags.DEFINE_string("advertise", None, "host:port at which others reach this island, if not --bind.")
KEYS = flags.DEFINE_string("keys", None, "The directory of `python -m crossover_jax islands keys`, for TLS.")
PLAIN_TEXT = flags.DEFINE_bool("plain_text", False, "No TLS: anyone who reaches the port can change the model.")
FOUND = flags.DEFINE_bool(
    "found", None, "Start the run from the seed if it has not begun; default: its directory decides."
)
PATIENCE = flags.DEFINE_float("patience", 60.0, "Seconds after which an absent island counts as gone.")
TIMEOUT = flags.DEFINE_float("timeout", 10.0, "Seconds without progress after which a link counts as failed.")
PACE_MS = flags.DEFINE_float("pace_ms", 0.0, "Minimum milliseconds per step, to simulate an accelerator.")
STEP_LOG = flags.DEFINE_string("step_log", None, "File with one line per step: time, clock, seconds, loss.")
