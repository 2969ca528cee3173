"""The files of a run: paths, the run's folder, tables."""
