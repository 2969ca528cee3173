"""The commands of `crossover-jax`: their flags, their help, and the work of those that need no trainer.

Nothing here imports the trainer. The trainer reads its flags from `training` and `tools`.
"""
