"""Runs several bridges on one server, one for each port in the setting `further_ports` (ADR 0093)."""
