"""Holds the monitor's screens, one module for each. `tidegate_tui.navigation` lists them."""
