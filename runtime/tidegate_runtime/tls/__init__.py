"""Loads certificates and keys, and accepts TLS connections with them."""
