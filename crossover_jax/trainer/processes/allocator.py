"""Makes glibc keep the memory that a step frees.

XLA:CPU allocates a program's temporaries at every call. glibc maps large blocks anew each time, so that every page of
them faults again, which can take as long as the exchange of simulated workers does.
"""

import ctypes
import os
import platform

# Parameter numbers of `mallopt`, from malloc.h.
M_TRIM_THRESHOLD, M_MMAP_MAX, M_ARENA_MAX = -1, -4, -8
KEPT_BYTES = 2**31 - 1  # free memory beyond this goes back to the system

_has_one_arena = False


def use_one_arena() -> None:
    """Limit glibc's malloc to the main arena, because per-thread arenas cannot keep blocks over 64 MiB.

    Call this before JAX starts its threads. It does nothing if the user has configured malloc.
    """
    global _has_one_arena
    is_set_up = any(name.startswith(("MALLOC_", "GLIBC_TUNABLES")) for name in os.environ)
    if platform.libc_ver()[0] == "glibc" and not is_set_up:
        _has_one_arena = bool(ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1))


def keep_freed_memory() -> None:
    """Make malloc reuse freed memory instead of returning it to the system, if `use_one_arena` has succeeded.

    The heap then holds a few times the largest temporaries.
    """
    if _has_one_arena:
        ctypes.CDLL(None).mallopt(M_MMAP_MAX, 0)
        ctypes.CDLL(None).mallopt(M_TRIM_THRESHOLD, KEPT_BYTES)
