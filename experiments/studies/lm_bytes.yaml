# The final runs of README.md, on the test text. AllReduce has its best settings of lm_blocking_tuning.yaml. `diloco`
# has Muon's defaults, and the period and wire of lm_bytes_tuning.yaml that send at most 1/300 of AllReduce's bytes.
#
#     crossover-jax sweep experiments/studies/lm_bytes.yaml --workdir=runs/lm_bytes
base: lm
steps: 1600
eval_every: 8  # so only at the end
eval_workers: false
simulate: "yes"
dataset.eval_split: "test[0%:1%]+test[10%:11%]+test[20%:21%]+test[30%:31%]+test[40%:41%]+test[50%:51%]+test[60%:61%]\
  +test[70%:71%]+test[80%:81%]+test[90%:91%]"
arms:
  # AllReduce computes what one worker does with the whole batch, and each simulated one would repeat Muon's step.
  AllReduce, AdamW: {num_workers: 1, algorithm: allreduce, adamw.weight_decay: 0.2}
  AllReduce, Muon:
    {num_workers: 1, algorithm: allreduce, optimizer: muon, schedule.learning_rate: 0.032, muon.weight_decay: 0.03}
  diloco, Muon: {algorithm: diloco, optimizer: muon, diloco.every: 22}
  diloco with 32 workers, Muon: {algorithm: diloco, optimizer: muon, num_workers: 32, diloco: {every: 12, wire: int1}}
seeds: [13, 14, 15]
