"""The checks of `doctor`. `checkup` runs them and keeps the time; those of exchanges are in `device_checks`."""
