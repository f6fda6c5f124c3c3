"""Implements `tidegate server restore --drill`: a restore into a temporary folder, without a network. See ADR 0078."""
