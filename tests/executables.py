"""Equal programs are compiled once in each process of pytest.

JAX knows a program by its function, and every call of `train` makes new ones. Its cache on disk knows a program by its
text, but on CPUs a step that was loaded from there can hang or abort with jaxlib 0.10.2: if workers of two devices use
a switch, its collectives do not wait for each other. This cache keeps the executables themselves.
"""

import collections
import hashlib
import importlib
import sys
import threading

import jax

CAPACITY = 200  # each executable holds memory maps, of which Linux allows a process 65,530


def wrap_compiler(name, wrapper):
    """Wrap a private function of JAX's compiler, and say whether that works. If it does not, tests are only slower."""
    original = None
    try:
        compiler = importlib.import_module("jax._src.compiler")
        original = getattr(compiler, name)
        setattr(compiler, name, wrapper(original))
        jax.jit(lambda x: x + 1).lower(0).compile()
    except Exception as error:
        if original is not None:
            setattr(compiler, name, original)
        print(f"tests compile slowly, because JAX's {name} has changed: {error!r}", file=sys.stderr)
        return False
    return True


def cache_executables(compile_and_load):
    """Wrap JAX's `backend_compile_and_load` in a cache of the programs last compiled cheaply for CPUs."""
    executables = collections.OrderedDict()
    lock = threading.Lock()  # islands compile in threads

    def cached(backend, module, devices, options, host_callbacks):
        is_cheap = jax.config.read("jax_disable_most_optimizations")
        if backend.platform != "cpu" or host_callbacks or not is_cheap:
            return compile_and_load(backend, module, devices, options, host_callbacks)
        digest = hashlib.sha256(module.operation.get_asm(binary=True)).digest()
        key = (digest, tuple(devices), options.SerializeAsString())
        with lock:
            executable = executables.pop(key, None)
        if executable is None:
            executable = compile_and_load(backend, module, devices, options, host_callbacks)
        with lock:
            executables[key] = executable
            if len(executables) > CAPACITY:
                executables.popitem(last=False)
        return executable

    return cached
