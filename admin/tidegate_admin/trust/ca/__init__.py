"""Keeps the CA's folder. No other code knows the files in it."""
