# Muon's default learning rate beside half and twice of it, and beside AllReduce with AdamW, on validation text.
#
#     crossover-jax sweep experiments/studies/lm_widths.yaml --workdir=runs/lm_widths
base: lm
eval_every: 8  # so only at the end
eval_workers: false
simulate: "yes"
seed: 1000
seeds: 1
arms:
  64, half: {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.01}
  64, default: {algorithm: diloco, optimizer: muon}
  64, twice: {algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.04}
  # AllReduce computes what one worker does with the whole batch.
  64, AdamW: {num_workers: 1, algorithm: allreduce, adamw.weight_decay: 0.2}

  128, half:
    {model.options: {width: 128, mlp_width: 448}, algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.005}
  128, default: {model.options: {width: 128, mlp_width: 448}, algorithm: diloco, optimizer: muon}
  128, twice:
    {model.options: {width: 128, mlp_width: 448}, algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.02}
  128, AdamW at 0.008:
    {model.options: {width: 128, mlp_width: 448}, num_workers: 1, algorithm: allreduce, adamw.weight_decay: 0.2,
     schedule.learning_rate: 0.008}
  128, AdamW at 0.004:
    {model.options: {width: 128, mlp_width: 448}, num_workers: 1, algorithm: allreduce, adamw.weight_decay: 0.2,
     schedule.learning_rate: 0.004}
  128, AdamW at 0.016:
    {model.options: {width: 128, mlp_width: 448}, num_workers: 1, algorithm: allreduce, adamw.weight_decay: 0.2,
     schedule.learning_rate: 0.016}

  192, half:
    {model.options: {width: 192, mlp_width: 672}, algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.00325}
  192, default: {model.options: {width: 192, mlp_width: 672}, algorithm: diloco, optimizer: muon}
  192, twice:
    {model.options: {width: 192, mlp_width: 672}, algorithm: diloco, optimizer: muon, schedule.learning_rate: 0.013}
  192, AdamW at 0.002:
    {model.options: {width: 192, mlp_width: 672}, num_workers: 1, algorithm: allreduce, adamw.weight_decay: 0.2,
     schedule.learning_rate: 0.002}
  192, AdamW at 0.004:
    {model.options: {width: 192, mlp_width: 672}, num_workers: 1, algorithm: allreduce, adamw.weight_decay: 0.2,
     schedule.learning_rate: 0.004}
  192, AdamW at 0.008:
    {model.options: {width: 192, mlp_width: 672}, num_workers: 1, algorithm: allreduce, adamw.weight_decay: 0.2,
     schedule.learning_rate: 0.008}
