"""Keeps evidence for a reader's positions, and decides whether they still hold after the cluster was rolled back."""
