# Two more arms for the first three seeds of lm_bytes.yaml. AllReduce has its best settings of lm_blocking_tuning.yaml,
# and `diloco` those of lm_bytes_tuning.yaml.
#
#     crossover-jax sweep experiments/studies/lm_bytes_others.yaml --workdir=runs/lm_bytes_others
base: lm
steps: 1600
eval_every: 8  # so only at the end
eval_workers: false
simulate: "yes"
dataset.eval_split: "test[0%:1%]+test[10%:11%]+test[20%:21%]+test[30%:31%]+test[40%:41%]+test[50%:51%]+test[60%:61%]\
  +test[70%:71%]+test[80%:81%]+test[90%:91%]"
arms:
  AllReduce, AdamW: {num_workers: 1, algorithm: allreduce, adamw.weight_decay: 0.2}
  diloco with 32 workers, Muon: {algorithm: diloco, optimizer: muon, num_workers: 32, diloco: {every: 12, wire: int1}}
seeds: [13, 14, 15]
