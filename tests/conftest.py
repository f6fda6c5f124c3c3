"""What holds for all tests."""

from __future__ import annotations

import gc

from hypothesis import HealthCheck, settings

# A busy machine is no failure. All else stays as Hypothesis has it: in CI it tries the same examples each time.
settings.register_profile("tidegate", settings(), deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("tidegate")


def pytest_collection_finish() -> None:
    """A search for garbage through all tests and imports would stall the nodes that run in a test's process."""
    gc.collect()
    gc.freeze()
