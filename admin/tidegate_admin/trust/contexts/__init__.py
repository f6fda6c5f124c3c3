"""Finds the cluster that a command addresses, and the operator's login to it."""
