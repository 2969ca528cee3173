"""Reads and writes Hugging Face models, with their configs and tokenizers, without PyTorch."""
