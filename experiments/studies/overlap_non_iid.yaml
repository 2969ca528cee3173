# One peer with exact means beside pure gossip and AllReduce, where each of 16 workers sees few classes.
#
#     crossover-jax sweep experiments/studies/overlap_non_iid.yaml --workdir=runs/overlap_non_iid
base: fashion_mnist
dataset: {partition: dirichlet, alpha: 0.1}
model: {name: mlp, options: {hidden: [128]}}
algorithm: crossover_overlap
optimizer: gossip_adamw
schedule.learning_rate: 0.004
num_workers: 16
batch_size: 512
steps: 400
eval_every: 100  # so only at the end
eval_workers: false
simulate: "yes"
arms:
  AllReduce, non-IID: {algorithm: allreduce, optimizer: adamw}
  pure gossip, non-IID: {mean_rank: 0}
  exact means, non-IID: {mean_rank: 8}
seeds: [13]
