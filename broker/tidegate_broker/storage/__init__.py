"""Defines what the broker asks of the program that stores its messages and its state."""
