# The learning rates that were tried for AllReduce in overlap_resnet.yaml, on the last sixth of the training images.
#
#     crossover-jax sweep experiments/studies/overlap_resnet_tuning.yaml --workdir=runs/overlap_resnet_tuning
base: fashion_mnist
dataset: {train_split: "train[:-10000]", eval_split: "train[-10000:]"}
model.options: {width: 4, stem_stride: 4}
algorithm: allreduce
num_workers: 8
batch_size: 2048
steps: 200
eval_every: 100  # so only at the end
eval_workers: false
simulate: "yes"
arms:
  ResNet, SGD, 0.8: {schedule.learning_rate: 0.8}
  ResNet, SGD, 1.6: {schedule.learning_rate: 1.6}
  ResNet, SGD, 3.2: {schedule.learning_rate: 3.2}
  ResNet, SGD, 6.4: {schedule.learning_rate: 6.4}
seeds: [1000, 1001]
