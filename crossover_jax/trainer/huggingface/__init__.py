"""Models of Hugging Face, in and out: their files, configs, tokenizers and architectures. Needs no PyTorch."""
