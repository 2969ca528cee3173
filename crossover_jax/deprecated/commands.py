"""Runs `plan --fit` and `plan --check`, the calibration commands of version 0.1."""

import argparse
import os
from collections.abc import Sequence

from crossover_jax.costs import calibration


def run_old_command(words: Sequence[str]) -> str | None:
    """Run a calibration command of version 0.1 and return its output, or None for any other command line.

    Raises `ValueError` for measurements that cannot be used.
    """
    if list(words[:1]) != ["plan"]:
        return None
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("--fit", type=os.path.expanduser)
    parser.add_argument("--check", type=os.path.expanduser)
    try:
        args, _ = parser.parse_known_args(words[1:])  # beside --fit, the other flags have no effect
    except argparse.ArgumentError as error:
        raise ValueError(f"error: {error}.") from None
    if args.fit is None and args.check is None:
        return None
    if args.fit is None:
        raise ValueError(f"`--check` must stand beside `--fit`, whose prediction it checks, got {args.check} alone.")
    fit = calibration.fit(calibration.read(args.fit))
    return calibration.as_text(fit, calibration.read(args.check or args.fit))
