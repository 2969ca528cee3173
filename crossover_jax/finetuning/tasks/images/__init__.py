"""Image classification on a user's own data: `crossover-jax train --model=... --data=photos`."""
