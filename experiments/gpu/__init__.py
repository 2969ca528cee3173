"""What one GPU can show: whether the product runs, what a step costs, and the loss of a larger model."""
