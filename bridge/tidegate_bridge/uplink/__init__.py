"""Receives handshakes and batches from edges, checks them, and acknowledges what the core has stored."""
