"""Tests on Debian machines with real systemd and sudo. `make test-machines` runs them."""
