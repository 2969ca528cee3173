"""The command line of the commands that take a config."""
