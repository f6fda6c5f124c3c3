"""Fixtures for the tests that run the monitor's audit."""

import pytest


@pytest.fixture
def repeats_count_at_once(monkeypatch):
    """Without this, a short test would end before the audit counts a duplicate or a late event."""
    monkeypatch.setattr("tidegate_admin.observe.state.integrity.REPEAT_SETTLES_S", 0.0)
