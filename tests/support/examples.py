"""Finds the files in `examples/`. Under `make test-previous`, they are those of the release whose tests run."""

from pathlib import Path

EXAMPLES = Path(__file__).parents[2] / "examples"


def example(name):
    """Return an example's path. `make test-previous` chooses the tests that call this."""
    assert (EXAMPLES / name).is_file(), f"there is no example {name}"
    return EXAMPLES / name
