"""Turns the user's flags and config files into a run's final settings.

`loading.py` reads the user's input, and `resolve.py` applies the rules, which are functions that choose values
automatically. A preset is a config that ships with the package. A key is "given" if the user has set it, and "open" if
a rule may still choose its value. The "stored" or "recorded" run is the one that is being resumed.
"""
