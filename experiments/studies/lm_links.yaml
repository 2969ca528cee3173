# What each line of the advice from scratch costs in loss, on the test text. No arm sets a hyperparameter, but for those
# of AllReduce. The tuned baselines for these seeds are in lm_bytes.yaml and lm_bytes_others.yaml.
#
#     crossover-jax sweep experiments/studies/lm_links.yaml --workdir=runs/lm_links
base: lm
steps: 1600
eval_every: 8  # so only at the end
eval_workers: false
simulate: "yes"
mean_rank: 0
dataset.eval_split: "test[0%:1%]+test[10%:11%]+test[20%:21%]+test[30%:31%]+test[40%:41%]+test[50%:51%]+test[60%:61%]\
  +test[70%:71%]+test[80%:81%]+test[90%:91%]"
arms:
  three peers overlapped, AdamW, 8:
    {num_workers: 8, algorithm: crossover_overlap, crossover_overlap.peers: 3, crossover_overlap.all_pairs: false}
  three peers overlapped, AdamW, 32:
    {num_workers: 32, algorithm: crossover_overlap, crossover_overlap.all_pairs: false}
  three peers overlapped, Muon, 8:
    {num_workers: 8, algorithm: crossover_overlap, crossover_overlap.peers: 3, optimizer: muon,
     crossover_overlap.all_pairs: false}
  three peers overlapped, Muon, 32:
    {num_workers: 32, algorithm: crossover_overlap, optimizer: muon, crossover_overlap.all_pairs: false}

  one peer overlapped, AdamW, 8:
    {num_workers: 8, algorithm: crossover_overlap, crossover_overlap.peers: 1,
     crossover_overlap.all_pairs: false}
  one peer overlapped, AdamW, 32:
    {num_workers: 32, algorithm: crossover_overlap, crossover_overlap.peers: 1,
     crossover_overlap.all_pairs: false}
  one peer overlapped, Muon, 8:
    {num_workers: 8, algorithm: crossover_overlap, crossover_overlap.peers: 1, optimizer: muon,
     crossover_overlap.all_pairs: false}
  one peer overlapped, Muon, 32:
    {num_workers: 32, algorithm: crossover_overlap, crossover_overlap.peers: 1, optimizer: muon,
     crossover_overlap.all_pairs: false}

  multi_gossip, AdamW, 8: {num_workers: 8, algorithm: multi_gossip}
  multi_gossip, AdamW, 32: {num_workers: 32, algorithm: multi_gossip}
  multi_gossip, Muon, 8: {num_workers: 8, algorithm: multi_gossip, optimizer: muon}
  multi_gossip, Muon, 32: {num_workers: 32, algorithm: multi_gossip, optimizer: muon}

  one peer, AdamW, 8: {num_workers: 8, crossover.rounds: 1, optimizer: gossip_adamw}
  one peer, AdamW, 32: {num_workers: 32, crossover.rounds: 1, optimizer: gossip_adamw}
  one peer, Muon, 8: {num_workers: 8, crossover.rounds: 1, optimizer: muon}
  one peer, Muon, 32: {num_workers: 32, crossover.rounds: 1, optimizer: muon}

  diloco, AdamW, 8: {num_workers: 8, algorithm: diloco}
  diloco, AdamW, 32: {num_workers: 32, algorithm: diloco, diloco.every: 10}
  diloco, Muon, 8: {num_workers: 8, algorithm: diloco, optimizer: muon}
  diloco, Muon, 32: {num_workers: 32, algorithm: diloco, optimizer: muon, diloco.every: 10}

  bfloat16, AdamW, 8: {algorithm: allreduce, allreduce.wire: bfloat16, adamw.weight_decay: 0.2}
  bfloat16, Muon, 8:
    algorithm: allreduce
    allreduce.wire: bfloat16
    optimizer: muon
    schedule.learning_rate: 0.032
    muon.weight_decay: 0.03
  # Simulated workers never overlap, so these need JAX_NUM_CPU_DEVICES=8.
  overlapped bfloat16, AdamW, 8:
    {algorithm: allreduce, allreduce.wire: bfloat16, allreduce.overlap: true, simulate: "no", adamw.weight_decay: 0.2}
  overlapped bfloat16, Muon, 8:
    algorithm: allreduce
    allreduce.wire: bfloat16
    allreduce.overlap: true
    simulate: "no"
    optimizer: muon
    schedule.learning_rate: 0.032
    muon.weight_decay: 0.03
  # The control: it differs from the baseline, which is one worker with the whole batch, only by rounding.
  float32, AdamW, 8: {algorithm: allreduce, adamw.weight_decay: 0.2}
seeds: [13, 14, 15]
