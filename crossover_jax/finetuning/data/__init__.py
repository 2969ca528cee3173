"""Reads a user's text in `documents/` and images in `images/`, from a disk, a bucket or the Hub."""
