"""Runs a whole gateway on one machine, for development, demonstrations, tests and benchmarks."""
