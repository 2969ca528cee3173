collect_ignore_glob = ["*.py"]  # programs: tests/examples/test_trainers.py runs them
