# The tuning runs of README.md, on validation text: three or four for each arm of lm_blocking.yaml. Names end with the
# learning rate and the weight decay, and then with the outer step's learning rate and momentum.
#
#     crossover-jax sweep experiments/studies/lm_blocking_tuning.yaml --workdir=runs/lm_blocking_tuning
base: lm
steps: 1600
eval_every: 8  # so only at the end
eval_workers: false
seed: 1000
seeds: 1
diloco: {stream: false, refuse_outliers: false}
muon: {b2: 0.99, weight_decay: 0.03}
arms:
  AllReduce, AdamW 0.016 0.03: {algorithm: allreduce, adamw.weight_decay: 0.03}
  AllReduce, AdamW 0.016 0.1: {algorithm: allreduce}
  AllReduce, AdamW 0.016 0.2: {algorithm: allreduce, adamw.weight_decay: 0.2}
  AllReduce, AdamW 0.016 0.4: {algorithm: allreduce, adamw.weight_decay: 0.4}

  AllReduce, Muon 0.016 0.1:
    {algorithm: allreduce, optimizer: muon, schedule.learning_rate: 0.016, muon.weight_decay: 0.1}
  AllReduce, Muon 0.032 0.03: {algorithm: allreduce, optimizer: muon, schedule.learning_rate: 0.032}
  AllReduce, Muon 0.064 0.015:
    {algorithm: allreduce, optimizer: muon, schedule.learning_rate: 0.064, muon.weight_decay: 0.015}

  diloco, Muon 0.016 0.1 0.7 0.7:
    {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.016, muon.weight_decay: 0.1,
     diloco: {learning_rate: 0.7, momentum: 0.7}}
  diloco, Muon 0.032 0.03 0.7 0.7:
    {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.032, diloco: {learning_rate: 0.7, momentum: 0.7}}
  diloco, Muon 0.032 0.03 1 0.5: {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.032}

  diloco every 10, Muon 0.008 0.1 0.7 0.7:
    {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.008, muon.weight_decay: 0.1,
     diloco: {every: 10, learning_rate: 0.7, momentum: 0.7}}
  diloco every 10, Muon 0.016 0.1 0.7 0.7:
    {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.016, muon.weight_decay: 0.1,
     diloco: {every: 10, learning_rate: 0.7, momentum: 0.7}}
  diloco every 10, Muon 0.032 0.03 1 0.5:
    {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.032, diloco.every: 10}

  outer, Muon 0.016 0.1 0.7 0.6:
    {algorithm: outer, optimizer: muon, schedule.learning_rate: 0.016, muon.weight_decay: 0.1,
     outer: {every: 10, rounds: 3, wire: int8, momentum: 0.6}}
  outer, Muon 0.032 0.03 0.7 0.6:
    {algorithm: outer, optimizer: muon, schedule.learning_rate: 0.032,
     outer: {every: 10, rounds: 3, wire: int8, momentum: 0.6}}
  outer, Muon 0.032 0.03 1 0.5:
    {algorithm: outer, optimizer: muon, schedule.learning_rate: 0.032,
     outer: {every: 10, rounds: 3, wire: int8, learning_rate: 1, momentum: 0.5}}

  diloco every 10 with 32 workers, Muon 0.032 0.03 1 0.5:
    {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.032, diloco.every: 10, num_workers: 32}
  diloco every 10 with 32 workers, Muon 0.032 0.03 1.4 0.5:
    {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.032,
     diloco: {every: 10, learning_rate: 1.4}, num_workers: 32}
  diloco every 10 with 32 workers, Muon 0.032 0.03 1 0.3:
    {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.032,
     diloco: {every: 10, momentum: 0.3}, num_workers: 32}
  diloco every 5 in one bit with 32 workers, Muon 0.032 0.03 1 0.5:
    {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.032, diloco: {every: 5, wire: int1}, num_workers: 32}

  # Single runs, which chose nothing.
  diloco, AdamW 0.016 0.1 1 0.5: {algorithm: diloco}
  IsoLoCo, AdamW 0.016 0.1 1 0.5: {algorithm: diloco, diloco.isotropic: true}
