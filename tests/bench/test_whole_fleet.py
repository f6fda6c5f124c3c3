"""Runs the benchmark `whole-fleet` with a few sites, so that it keeps working."""

import pytest
from bench.report import Skipped
from bench.whole_fleet import records

from bench import whole_fleet


@pytest.mark.long
@pytest.mark.timeout(600)
def test_every_event_of_a_few_sites_at_four_bridges_is_in_postgresql(tmp_path):
    variant = whole_fleet.VARIANTS["large"]._replace(sites=24, interval_s=20)
    try:
        rows = list(whole_fleet.measure(tmp_path / "run", variant, seconds=20))
    except Skipped as reason:
        pytest.skip(str(reason))
    assert (rows[-1].note, rows[-1].unit) == ("each is there once, with its values", "events")
    assert rows[-1].value >= 24


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_commands_cover_the_sites_whose_records_were_written(tmp_path):
    notes = {row.subject.partition(": ")[2]: row.note for row in records.measure(tmp_path / "run", 30)}
    assert {"status, time", "alarm service, until every outage is raised, time"} <= notes.keys()
    assert notes["monitor's first 10 s, CPU time"].endswith("it shows all sites")
