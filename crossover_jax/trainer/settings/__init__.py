"""Turns the user's flags and config files into a run's plan.

`loading.py` reads them into a config, and `request.py` freezes that. `stored.py` puts in the plan of a run that is
resumed. `resolve.py` applies the rules, which are functions that return a plan with further values chosen. A preset is
a config that ships with the package. A key is "given" if the user has set it, and "open" if a rule may still choose it.
"""
