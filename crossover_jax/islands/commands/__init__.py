"""The flags and help of all commands for islands, and the work of those that need no trainer."""
