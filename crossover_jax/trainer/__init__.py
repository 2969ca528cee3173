"""The trainer: everything that a run needs around the library. It needs the extra `trainer`."""
