"""The checks of `doctor`, which `checkup` runs with a time-out. The checks of exchanges are in `device_checks`."""
