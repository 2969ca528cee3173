"""The files of a run: paths, the run's folder, tables.

A bucket cannot append or rename, and shows a half-written checkpoint under its final name. So small files are written
to a local folder and uploaded, and a checkpoint counts only once orbax has marked it as committed. The lock is an
object that its holder keeps rewriting, so a killed run loses it.
"""
