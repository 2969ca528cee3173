# The blocking outer steps of README.md: each arm with its best settings of lm_blocking_tuning.yaml, on the test text.
#
#     crossover-jax sweep experiments/studies/lm_blocking.yaml --workdir=runs/lm_blocking
base: lm
steps: 1600
eval_every: 8  # so only at the end
eval_workers: false
dataset.eval_split: "test[0%:1%]+test[10%:11%]+test[20%:21%]+test[30%:31%]+test[40%:41%]+test[50%:51%]+test[60%:61%]\
  +test[70%:71%]+test[80%:81%]+test[90%:91%]"
diloco: {stream: false, refuse_outliers: false}
muon: {b2: 0.99, weight_decay: 0.03}
arms:
  AllReduce, AdamW: {algorithm: allreduce, adamw.weight_decay: 0.2}
  AllReduce, Muon: {algorithm: allreduce, optimizer: muon, schedule.learning_rate: 0.032}
  diloco every 10, Muon: {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.032, diloco.every: 10}
  diloco every 10 with 32 workers, Muon:
    {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.032, diloco.every: 10, num_workers: 32}
  outer, Muon:
    {algorithm: outer, optimizer: muon, schedule.learning_rate: 0.016, muon.weight_decay: 0.1, outer.every: 10,
     outer.momentum: 0.6, outer.rounds: 3, outer.wire: int8}
seeds: [10, 11, 12]
