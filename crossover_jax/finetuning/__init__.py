"""The extension for pretrained models and a user's own files: Hugging Face, LoRA, and the readers behind --data.

`kinds.py` tells the trainer which kinds of task it adds, and `keys.py` and `declarations.py` which keys and commands.
"""
