# Three arms of lm_bytes.yaml with a million parameters and one seed: with the settings of the small model, and then
# with a half and a quarter of its learning rates.
#
#     crossover-jax sweep experiments/studies/lm_1m.yaml --workdir=runs/lm_1m
base: lm_1m
eval_every: 8  # so only at the end
eval_workers: false
muon: {b2: 0.99, weight_decay: 0.03}
# The stored results have the blocking outer step, and Muon with Adam's bias correction in its momentum.
roles_by_use: false
diloco: {stream: false, keep_zeros: false, refuse_outliers: false}
arms:
  # AllReduce computes the same with any number of workers, and each simulated one would repeat Muon's step.
  AllReduce, AdamW: {algorithm: allreduce, num_workers: 4, adamw.weight_decay: 0.2}
  AllReduce, Muon: {algorithm: allreduce, num_workers: 4, optimizer: muon, schedule.learning_rate: 0.032}
  diloco, Muon: {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.032}

  AllReduce, AdamW at 0.008:
    {algorithm: allreduce, num_workers: 4, adamw.weight_decay: 0.2, schedule.learning_rate: 0.008}
  AllReduce, Muon at 0.016: {algorithm: allreduce, num_workers: 4, optimizer: muon, schedule.learning_rate: 0.016}
  diloco, Muon at 0.016: {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.016}

  AllReduce, AdamW at 0.004:
    {algorithm: allreduce, num_workers: 4, adamw.weight_decay: 0.2, schedule.learning_rate: 0.004}
  AllReduce, Muon at 0.008: {algorithm: allreduce, num_workers: 4, optimizer: muon, schedule.learning_rate: 0.008}
  diloco, Muon at 0.008: {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.008}
seeds: 1
