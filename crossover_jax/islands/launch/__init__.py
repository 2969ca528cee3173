"""Runs several islands on one machine, and holds their launch files for clusters."""
