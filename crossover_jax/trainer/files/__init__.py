"""Reads and writes a run's files, on a disk or in a Google Cloud Storage bucket.

A bucket cannot append or rename, and shows a half-written checkpoint under its final name. So small files are written
to a local folder and uploaded, and a checkpoint counts only once orbax has marked it as committed. The lock is an
object that its holder keeps rewriting, so a killed run loses it.
"""
