base: lm
steps: 1600
eval_every: 8
eval_workers: false
dataset.eval_split: test[0%:1%]+test[10%:11%]+test[20%:21%]+test[30%:31%]+test[40%:41%]+test[50%:51%]+test[60%:61%]+test[70%:71%]+test[80%:81%]+test[90%:91%]
arms:
  AllReduce, AdamW: {algorithm: allreduce, optimizer: adamw}
  AllReduce, Muon: {algorithm: allreduce, optimizer: muon}
  diloco, Muon: {algorithm: diloco, optimizer: muon}
  diloco every 20, Muon: {algorithm: diloco, optimizer: muon, diloco.every: 20}
  outer, Muon: {algorithm: outer, optimizer: muon, outer: {every: 10, momentum: 0.6, rounds: 3, wire: int8}}
tune: [0.008, 0.016, 0.032]
seeds: [10, 11, 12]
