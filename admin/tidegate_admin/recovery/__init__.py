"""Backs a gateway up, restores it, and moves it to another cluster."""
