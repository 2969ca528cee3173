# Overlapped Crossover with its defaults beside tuned AllReduce, at four times the batch of `lm`, on the test text.
#
#     crossover-jax sweep experiments/studies/overlap_lm.yaml --workdir=runs/overlap_lm
base: lm
batch_size: 256
steps: 250
eval_every: 8  # so only at the end
eval_workers: false
simulate: "yes"
dataset.eval_split: "test[0%:1%]+test[10%:11%]+test[20%:21%]+test[30%:31%]+test[40%:41%]+test[50%:51%]+test[60%:61%]\
  +test[70%:71%]+test[80%:81%]+test[90%:91%]"
arms:
  AllReduce, AdamW, batch 256: {num_workers: 1, algorithm: allreduce, schedule.learning_rate: 0.032}
  overlapped, AdamW, batch 256, 8: {num_workers: 8, algorithm: crossover_overlap, schedule.learning_rate: 0.032}
  AllReduce, Muon, batch 256: {num_workers: 1, algorithm: allreduce, optimizer: muon, schedule.learning_rate: 0.032}
  overlapped, Muon, batch 256, 8: {num_workers: 8, algorithm: crossover_overlap, optimizer: muon}
seeds: [13, 14, 15]
