# Overlapped Crossover at AllReduce's best learning rate, with SGD and 256 images per worker. No default was chosen here.
#
#     crossover-jax sweep experiments/studies/overlap_resnet.yaml --workdir=runs/overlap_resnet
base: fashion_mnist
dataset: {train_split: "train[:-10000]", eval_split: test}
model.options: {width: 4, stem_stride: 4}
num_workers: 8
batch_size: 2048
steps: 200
schedule.learning_rate: 1.6
eval_every: 100  # so only at the end
eval_workers: false
simulate: "yes"
arms:
  AllReduce, SGD, ResNet at batch 2048: {algorithm: allreduce}
  overlapped, SGD, ResNet at batch 2048, 8: {algorithm: crossover_overlap}
seeds: [13, 14, 15]
