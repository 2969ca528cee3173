# The headline of README.md, on the test text. AllReduce has its best settings of lm_blocking_tuning.yaml. `diloco` has
# Muon's defaults, and the shortest period with which the whole run sends at most 1/285 of AllReduce's bytes.
# Eight seeds give an interval of ±1 % if a paired difference has a standard deviation of up to 0.023 bits. Other seeds
# and arms had 0.008 to 0.022.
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
  AllReduce, Muon:
    {num_workers: 1, algorithm: allreduce, optimizer: muon, schedule.learning_rate: 0.032, muon.weight_decay: 0.03}
  diloco, Muon: {algorithm: diloco, optimizer: muon, diloco.every: 27}
seeds: [13, 14, 15, 16, 17, 18, 19, 20]
