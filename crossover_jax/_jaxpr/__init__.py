"""The only code that reads or rewrites traced programs, and the only one to import `jax.extend` or `jax.interpreters`.

It imports only `_base`. JAX may change these programs with any release, so two rules hold here:

* An analysis fails closed: an operation that it cannot look into, and that may hide a collective, is an error.
* An optimization falls back: where it does not apply, the user's program runs unchanged.
"""
