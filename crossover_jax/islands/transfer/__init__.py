"""Handing a whole tree to another island, and to the other hosts of this one."""
