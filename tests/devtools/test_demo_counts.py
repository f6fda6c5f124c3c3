"""Tests that the counts which the demo shows side by side describe one moment."""

from tidegate_devtools.demo.counts import CountAligner, Counts, FleetStatus


def test_live_counts_are_held_back_to_the_moment_of_the_simulators_status():
    aligner = CountAligner()
    aligner.align(9.9, FleetStatus(9.5, 4_500, 4_500), 4_890, 4_880)
    shown = aligner.align(10.2, FleetStatus(10.0, 5_031, 5_020), 5_210, 5_203)
    assert shown == Counts(published=5_031, acknowledged=5_020, committed=4_890, consumed=4_880)
    at_the_end = aligner.align(12.0, FleetStatus(10.5, 5_500, 5_500, done=True), 5_503, 5_500)
    assert at_the_end == Counts(published=5_500, acknowledged=5_500, committed=5_500, consumed=5_500)
