"""Runs a gateway in containers that share a volume. The container engine supervises them (ADR 0084)."""
