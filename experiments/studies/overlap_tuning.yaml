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
  width 128, AdamW, 0.004: {steps: 300, model.options: {width: 128, mlp_width: 448}, schedule.learning_rate: 0.004}
  width 128, AdamW, 0.008: {steps: 300, model.options: {width: 128, mlp_width: 448}, schedule.learning_rate: 0.008}
  width 128, AdamW, 0.016: {steps: 300, model.options: {width: 128, mlp_width: 448}, schedule.learning_rate: 0.016}
  batch 256, AdamW, 0.016: {steps: 250, batch_size: 256, schedule.learning_rate: 0.016}
  batch 256, AdamW, 0.032: {steps: 250, batch_size: 256, schedule.learning_rate: 0.032}
  batch 256, AdamW, 0.064: {steps: 250, batch_size: 256, schedule.learning_rate: 0.064}
  batch 256, Muon, 0.016: {steps: 250, batch_size: 256, optimizer: muon, schedule.learning_rate: 0.016}
  batch 256, Muon, 0.032: {steps: 250, batch_size: 256, optimizer: muon, schedule.learning_rate: 0.032}
  batch 256, Muon, 0.064: {steps: 250, batch_size: 256, optimizer: muon, schedule.learning_rate: 0.064}

  # Gossip at other learning rates than the study's. They chose nothing.
  batch 256, Muon, 8 workers, 0.032:
    {steps: 250, batch_size: 256, optimizer: muon, schedule.learning_rate: 0.032, num_workers: 8,
     algorithm: crossover_overlap}
  batch 256, Muon, 8 workers, 0.09:
    {steps: 250, batch_size: 256, optimizer: muon, schedule.learning_rate: 0.09, num_workers: 8,
     algorithm: crossover_overlap}
