# The learning rates that were tried for the arms of overlap_lm.yaml, on validation text.
#
#     crossover-jax sweep experiments/studies/overlap_tuning.yaml --workdir=runs/overlap_tuning
base: lm
algorithm: allreduce
num_workers: 1
eval_every: 8  # so only at the end
eval_workers: false
simulate: "yes"
seed: 1000
seeds: 1
arms:
  400 steps, AdamW, 0.016: {steps: 400, schedule.learning_rate: 0.016}
  400 steps, AdamW, 0.032: {steps: 400, schedule.learning_rate: 0.032}
  batch 256, Muon, 0.016: {steps: 250, batch_size: 256, optimizer: muon, schedule.learning_rate: 0.016}
  batch 256, Muon, 0.032: {steps: 250, batch_size: 256, optimizer: muon, schedule.learning_rate: 0.032}
  batch 256, Muon, 0.064: {steps: 250, batch_size: 256, optimizer: muon, schedule.learning_rate: 0.064}
