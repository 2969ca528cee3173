# Three arms of lm_bytes.yaml with a million parameters, once, and with the settings of the small model.
#
#     crossover-jax sweep experiments/studies/lm_1m.yaml --workdir=runs/lm_1m
base: lm_1m
eval_every: 8  # so only at the end
eval_workers: false
muon: {b2: 0.99, weight_decay: 0.03}
arms:
  # AllReduce computes the same with any number of workers, and each simulated one would repeat Muon's step.
  AllReduce, AdamW: {algorithm: allreduce, num_workers: 4, adamw.weight_decay: 0.2}
  AllReduce, Muon: {algorithm: allreduce, num_workers: 4, optimizer: muon, schedule.learning_rate: 0.032}
  diloco, Muon: {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.032}
seeds: 1
