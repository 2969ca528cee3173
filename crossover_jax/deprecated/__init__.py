"""Every spelling of a released version that has another one today. Each works for good, and may warn.

No other file knows these spellings. For the library, `names.install` serves them when `crossover_jax` is imported:

* `names`: names that moved or were renamed, and what `from crossover_jax import *` gives.
* `library_modules`: the paths of modules that moved into folders.
* `calls`: arguments that were renamed, reordered or dropped.
* `functions`: functions that have no successor of the same signature.
* `advice`: the settings of an `Advice` that has only its six fields.
* `old_modules/`: modules that are gone.

`roles_by_name` and `first_roles_by_use` have the rules by which stored runs tell their matrices. They and the other
files serve the trainer and the command line, which import them when they run.
"""

from crossover_jax._base.checks import warn_caller


def warn(message: str) -> None:
    """Warn about the line outside of the package that uses an old spelling."""
    warn_caller(message, DeprecationWarning)
