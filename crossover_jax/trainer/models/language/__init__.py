"""The language model: its families, layers, attention, loss and sampling.

A language model's layers are scanned, so that compile time does not grow with depth. `huggingface/weights.py` maps the
stacked leaves to the tensors of the files. Tensors are read lazily, so a process reads only what its devices hold. A
field of a config that nothing has read is refused, because ignoring it could silently give another model. The scan goes
by periods of the layers' windows, so each attention kernel has a static one. Layers are indexed, and their gradients
written in place, because slicing the leaves would copy the model.
"""
