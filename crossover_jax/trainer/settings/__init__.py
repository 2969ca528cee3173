"""The one place where settings are chosen. `loading.py` reads what the user gives; `resolve.py` lists the rules."""
