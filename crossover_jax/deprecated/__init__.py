"""Keeps the names, arguments and file formats of earlier releases working for good. Some of them warn.

Old arguments are declared by decorators on their functions (`_base/old_calls.py`). `names.install` serves the library's
other spellings when `crossover_jax` is imported:

* `names`: names that moved or were renamed, and what `from crossover_jax import *` gives.
* `library_modules`: the paths of modules that moved into folders.
* `functions`: functions that have no successor of the same signature.
* `advice`: the settings of an `Advice` that has only its six fields.
* `old_modules/`: modules that are gone.

`roles_by_name` and `first_roles_by_use` have the rules by which older runs chose Muon's matrices. They and the other
files serve the trainer and the command line, which import them when they run.
"""

from crossover_jax._base.old_calls import warn  # noqa: F401  # for the files here
