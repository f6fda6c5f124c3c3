"""Runs the benchmark `fleet` with a few edges, so that it keeps working."""

import pytest

from bench import fleet


@pytest.mark.long
@pytest.mark.parametrize("variant", ["core", "tls"])
def test_a_small_fleet_is_served_and_its_batches_are_found(tmp_path, variant):
    rows = list(fleet.measure(tmp_path / "run", variant, 30, seconds=5))
    assert [row for row in rows if "NOT REACHED" in row.note] == []
    assert ["30 receipts confirmed" in row.note for row in rows if "kill -9" in row.subject] == [True]
    assert rows[-1].unit == "batches"
    assert rows[-1].value >= 30
