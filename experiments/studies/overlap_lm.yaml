# The default with 32 workers beside pure gossip and tuned AllReduce, on the trainer's decoder with scanned layers. No
# default was chosen here.
#
#     crossover-jax sweep experiments/studies/overlap_lm.yaml --workdir=runs/overlap_lm
base: lm
algorithm: crossover_overlap
eval_every: 8  # so only at the end
eval_workers: false
simulate: "yes"
dataset.eval_split: "test[0%:1%]+test[10%:11%]+test[20%:21%]+test[30%:31%]+test[40%:41%]+test[50%:51%]+test[60%:61%]\
  +test[70%:71%]+test[80%:81%]+test[90%:91%]"
arms:
  AllReduce, AdamW: {steps: 400, num_workers: 8, algorithm: allreduce}
  pure gossip, AdamW: {steps: 400, num_workers: 32, mean_rank: 0}
  exact means, AdamW: {steps: 400, num_workers: 32}
  AllReduce, Muon:
    {batch_size: 256, steps: 250, optimizer: muon, schedule.learning_rate: 0.032, num_workers: 1, algorithm: allreduce}
  pure gossip, Muon: {batch_size: 256, steps: 250, optimizer: muon, num_workers: 32, mean_rank: 0}
  exact means, Muon: {batch_size: 256, steps: 250, optimizer: muon, num_workers: 32}
seeds: [13]
