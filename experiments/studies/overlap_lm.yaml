# Overlapped Crossover with its defaults beside tuned AllReduce, on the test text. The baseline for 1600 steps is in
# lm_bytes_others.yaml. No default was chosen on the wider decoder.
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
  AllReduce, AdamW, batch 256:
    {batch_size: 256, steps: 250, schedule.learning_rate: 0.032, num_workers: 1, algorithm: allreduce}
  overlapped, AdamW, batch 256, 8: {batch_size: 256, steps: 250, schedule.learning_rate: 0.032, num_workers: 8}
  overlapped, AdamW, batch 256, 32: {batch_size: 256, steps: 250, schedule.learning_rate: 0.032, num_workers: 32}

  AllReduce, Muon, batch 256:
    {batch_size: 256, steps: 250, optimizer: muon, schedule.learning_rate: 0.032, num_workers: 1, algorithm: allreduce}
  overlapped, Muon, batch 256, 8: {batch_size: 256, steps: 250, optimizer: muon, num_workers: 8}
  overlapped, Muon, batch 256, 32: {batch_size: 256, steps: 250, optimizer: muon, num_workers: 32}

  overlapped, AdamW, 8: {steps: 1600, adamw.weight_decay: 0.2, num_workers: 8}
  overlapped, AdamW, 32: {steps: 1600, adamw.weight_decay: 0.2, num_workers: 32}

  AllReduce, AdamW, 400 steps: {steps: 400, num_workers: 8, algorithm: allreduce}
  overlapped, AdamW, 400 steps, 32: {steps: 400, num_workers: 32}

  AllReduce, AdamW, width 128:
    {steps: 300, model.options: {width: 128, mlp_width: 448}, schedule.learning_rate: 0.008, num_workers: 8,
     algorithm: allreduce}
  overlapped, AdamW, width 128, 8:
    {steps: 300, model.options: {width: 128, mlp_width: 448}, schedule.learning_rate: 0.008, num_workers: 8}
seeds: [13, 14, 15]
