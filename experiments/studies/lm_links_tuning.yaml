# What was tried for the defaults of lm_links.yaml, on validation text.
#
#     crossover-jax sweep experiments/studies/lm_links_tuning.yaml --workdir=runs/lm_links_tuning
base: lm
algorithm: crossover_overlap
crossover_overlap.all_pairs: false
eval_every: 8  # so only at the end
eval_workers: false
simulate: "yes"
mean_rank: 0
seed: 1000
seeds: 1
arms:
  Muon, 32, 0.032: {num_workers: 32, optimizer: muon, schedule.learning_rate: 0.032}
  Muon, 32, 0.063: {num_workers: 32, optimizer: muon, schedule.learning_rate: 0.063}
  Muon, 32, 0.126: {num_workers: 32, optimizer: muon, schedule.learning_rate: 0.126}
  Muon, 32, 0.25: {num_workers: 32, optimizer: muon, schedule.learning_rate: 0.25}
  AdamW, 32: {num_workers: 32}
  AdamW, 32, not ahead:
    {num_workers: 32, optimizer: gossip_adamw, algorithm: crossover,
     crossover: {peers: 3, rounds: 1, during: true, all_pairs: false}}
  AdamW, 32, seven peers in int4: {num_workers: 32, crossover_overlap: {peers: 7, wire: int4}}

  # The rule for Muon's rate was fitted neither to this width nor to this number of workers.
  Muon, 16, width 96, half:
    {num_workers: 16, optimizer: muon, steps: 400, model.options: {width: 96, mlp_width: 336},
     schedule.learning_rate: 0.026}
  Muon, 16, width 96, default:
    {num_workers: 16, optimizer: muon, steps: 400, model.options: {width: 96, mlp_width: 336}}
  Muon, 16, width 96, twice:
    {num_workers: 16, optimizer: muon, steps: 400, model.options: {width: 96, mlp_width: 336},
     schedule.learning_rate: 0.104}
