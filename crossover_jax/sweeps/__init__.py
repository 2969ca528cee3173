"""The extension for sweeps: trains a grid of settings with several seeds, and compares the results.

An arm is one combination of settings, and a cell is one run of an arm.

`declarations.py` has the flags, and `command.py`, `train.py` and `report.py` run the commands.

`grid.py` parses the request, `arms.py` expands it to a plan, and `plan.py` lists the plan's cells. `runner.py` trains
them, and `results.py` and `page.py` report on them. `folders.py` reuses an arm's folder while its settings and input
files are unchanged. `inputs.py` and `watch.py` track those files.
"""
