"""Gossip training in JAX: workers exchange parameters, segment by segment, along load-balanced random permutations.

Most programs need only these names:

* `crossover_adamw` replaces `optax.adamw`, and gossips while the gradient is computed. `crossover_muon` replaces
  `optax.contrib.muon`, and `with_crossover` adds the same gossip to SGD and its like.
* `diloco` and `allreduce_sgd` are the alternatives: DiLoCo, and ordinary data parallelism. `as_optax` turns them into
  optax optimizers, and also `crossover_sgd`, whose every part you can choose.
* `make_mesh` gives each worker devices of its own, and `on_devices` puts several workers on each device.
* `copies` copies the training state for all workers.
* `per_worker` compiles one worker's step for all workers, and `in_place` adapts a step of flax.nnx to it.
* `consensus_distance` measures how far apart the workers are.
* `mean_over_workers` returns their average model. With `diloco`, use `final_model`.
"""

# ruff: noqa: F401  # imported for callers

from crossover_jax import topology
from crossover_jax.algorithms.adam import gossip_adamw, scale_by_gossip_adam
from crossover_jax.algorithms.algorithm import (
    Algorithm,
    as_optax,
    mix_after,
    mix_during,
    mix_relative,
    mix_with_momentum,
)
from crossover_jax.algorithms.building import advised
from crossover_jax.algorithms.clipping import clip_by_global_norm
from crossover_jax.algorithms.default import update_correlation
from crossover_jax.algorithms.diloco import diloco
from crossover_jax.algorithms.final_model import final_model
from crossover_jax.algorithms.from_adamw import load_adamw_state
from crossover_jax.algorithms.isotropy import equalize_singular_values
from crossover_jax.algorithms.lars import gossip_lars, lars
from crossover_jax.algorithms.loading import load_weights
from crossover_jax.algorithms.low_rank_mean import with_low_rank_mean
from crossover_jax.algorithms.muon import muon, muon_defaults
from crossover_jax.algorithms.optimizers import apply_if_finite, track_finite
from crossover_jax.algorithms.outer_steps import outer
from crossover_jax.algorithms.presets import (
    allreduce_sgd,
    crossover,
    crossover_sgd,
    crossover_sgd_paper,
    crossover_sgd_phases,
    d_psgd,
    local_sgd,
    multi_gossip,
    sgp,
)
from crossover_jax.algorithms.push_sum import push_sum
from crossover_jax.algorithms.resize import average_matrix, overlap_matrix, resize
from crossover_jax.algorithms.roles import Role, decay_mask, weight_roles
from crossover_jax.algorithms.transforms import crossover_adamw, crossover_muon, with_crossover
from crossover_jax.backends import gpus
from crossover_jax.costs import compiled, plan, traced
from crossover_jax.exchange.cuts import Cut, by_module, by_rows, by_size, whole
from crossover_jax.exchange.mixing import Mix, average, chain, every, gossip, repeat
from crossover_jax.workers.consensus import check_copies, consensus_distance
from crossover_jax.workers.in_place_steps import in_place
from crossover_jax.workers.mesh import make_mesh, on_devices
from crossover_jax.workers.own_meshes import inner_mesh
from crossover_jax.workers.periods import period
from crossover_jax.workers.specs import fsdp_specs, state_specs
from crossover_jax.workers.state import (
    abstract_copies,
    copies,
    from_local,
    local_part,
    mean_over_workers,
    one_worker,
    split,
)
from crossover_jax.workers.step import per_worker

__version__ = "0.14.0"
