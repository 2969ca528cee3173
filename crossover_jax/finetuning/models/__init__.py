"""The language model: its families, layers, attention, loss and sampling.

A language model's layers are scanned, so that compile time does not grow with depth. `huggingface/weights.py` maps the
stacked leaves to the tensors of the files. Tensors are read lazily, so a process reads only what its devices hold.
Unknown fields of a config are refused, because ignoring one could silently change the model. If the layers' sliding
windows repeat in a pattern, the scan runs over its repetitions, so that each attention kernel has a static window size.
Layers are indexed, and their gradients written in place, because slicing the leaves would copy the model.
"""
