# What was tried for the arms of lm_bytes.yaml and lm_bytes_others.yaml that have `diloco`, on validation text.
#
#     crossover-jax sweep experiments/studies/lm_bytes_tuning.yaml --workdir=runs/lm_bytes_tuning
base: lm
algorithm: diloco
optimizer: muon
eval_every: 8  # so only at the end
eval_workers: false
simulate: "yes"
seed: 1000
seeds: 1
arms:
  outer momentum 0.35: {steps: 1600, diloco: {every: 22, momentum: 0.35}}
  outer momentum 0.65: {steps: 1600, diloco: {every: 22, momentum: 0.65}}
  800 steps, outer momentum 0.35: {diloco.momentum: 0.35}
  800 steps, outer momentum 0.2: {diloco.momentum: 0.2}
  800 steps in one bit: {diloco: {every: 10, wire: int1}}
  32 workers: {num_workers: 32, diloco.every: 24}
  32 workers at 0.035: {num_workers: 32, diloco.every: 24, schedule.learning_rate: 0.035, muon.b2: 0.9975}
  32 workers in one bit: {num_workers: 32, diloco: {every: 12, wire: int1}}
