"""Holds the widgets from which the screens are built."""
