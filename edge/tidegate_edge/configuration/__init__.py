"""Applies the desired configuration that an operator sends to this edge."""
