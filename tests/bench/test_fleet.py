"""Runs the benchmark `fleet` with a few edges, so that it keeps working."""

from contextlib import closing

import pytest

from bench import fleet


@pytest.mark.long
@pytest.mark.parametrize("variant", ["core", "tls", "kafka-tls"])
def test_a_small_fleet_is_served_and_its_batches_are_found(tmp_path, variant):
    rows = list(fleet.measure(tmp_path / "run", variant, 30, seconds=5, device_certificates=True))
    assert [row for row in rows if "NOT REACHED" in row.note] == []
    assert ["30 receipts confirmed" in row.note for row in rows if "served after kill -9" in row.subject] == [True]
    assert rows[-1].unit == "batches"
    assert rows[-1].value >= 30


@pytest.mark.slow
@pytest.mark.parametrize(("older_edges", "handshakes"), [(False, 10), (True, 20)])
def test_only_an_older_edge_makes_a_second_tls_handshake(tmp_path, monkeypatch, older_edges, handshakes):
    monkeypatch.setattr(fleet, "START_SPREAD_S", 0.1)
    with closing(fleet.measure(tmp_path / "run", "tls", 10, older_edges=older_edges)) as rows:
        served, begun = next(rows), next(rows)
    assert "NOT REACHED" not in served.note
    assert (begun.value, begun.unit) == (handshakes, "handshakes")
