"""Derives the values of stored events again, for `tidegate sink postgres remap`."""
