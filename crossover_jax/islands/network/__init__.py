"""Connections between islands: addresses, certificates, and messages over TCP."""
