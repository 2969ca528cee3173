"""What a config describes: algorithm, optimizer, step and evaluation."""
