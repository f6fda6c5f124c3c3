"""Mutation tests: bugs that each break a promise, and the tests that catch them. Run `python -m tests.planted`."""
