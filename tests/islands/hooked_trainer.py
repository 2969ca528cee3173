"""The smallest trainer with a hook and checkpoints of its own, with the command line of examples/trainers."""

import itertools
import pathlib
import pickle

import jax
import numpy as np
import optax

from examples.trainers import counting

TX = optax.adam(optax.cosine_decay_schedule(0.3, counting.STEPS))


@jax.jit
def train_step(params, opt_state, tokens):
    grads = jax.grad(lambda params: counting.next_token_loss(params["table"][tokens], tokens))(params)
    updates, opt_state = TX.update(grads, opt_state)
    return optax.apply_updates(params, updates), opt_state


def restored(folder):
    file = pathlib.Path(folder, "checkpoint")
    if file.exists():
        return pickle.loads(file.read_bytes())
    params = {"table": np.ones((counting.VOCABULARY,) * 2, np.float32)}
    return 0, (params, TX.init(params))


def train(member, folder):
    def save(step, state):
        member.save(step)
        new = pathlib.Path(folder, "new")
        new.write_bytes(pickle.dumps((step, jax.device_get(state))))
        new.replace(new.with_name("checkpoint"))

    step, state = restored(folder)
    state = member.start(*jax.device_put(state), num_steps=counting.STEPS, checkpoints=folder, step=step, donate=True)
    batches = itertools.islice(counting.batches(member.index, member.seed), step, None)
    while not member.is_done:
        state, step = train_step(*state, next(batches)), step + 1
        if step % counting.SAVE_EVERY == 0:
            save(step, state)
        state = member.after_step(*state)
    if not member.has_finished:
        save(step + 1, (member.finish(*state).params, state[1]))


def load(folder):
    params = restored(folder)[1][0]
    return params, lambda tokens: params["table"][tokens]


if __name__ == "__main__":
    counting.main(train, load)
