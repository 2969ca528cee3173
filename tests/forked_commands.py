"""Runs commands of `crossover-jax` in turn, each in a fork of one process, so that they share its imports.

    python forked_commands.py "train --config=lm" "report runs/lm"

Prints a list with each command's exit code and output, as JSON. It needs nothing but the package.
"""

import contextlib
import gc
import json
import os
import runpy
import shlex
import sys
import tempfile


def main(commands):
    import crossover_jax.__main__

    del sys.modules["crossover_jax.__main__"]  # runpy warns of a module that is already there
    with contextlib.suppress(ModuleNotFoundError):  # with the library alone
        import crossover_jax.trainer.train  # noqa: F401
    gc.freeze()  # collections would copy the pages of these objects
    results = []
    for command in commands:
        descriptor, path = tempfile.mkstemp()
        pid = os.fork()
        if pid == 0:
            for stream in (sys.stdout, sys.stderr):
                os.dup2(descriptor, stream.fileno())
            sys.argv[1:] = shlex.split(command)
            runpy.run_module("crossover_jax", run_name="__main__", alter_sys=True)  # it exits
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        with open(path) as output:
            results.append([code, output.read()])
        os.close(descriptor)
        os.remove(path)
    print(json.dumps(results))


if __name__ == "__main__":
    main(sys.argv[1:])
