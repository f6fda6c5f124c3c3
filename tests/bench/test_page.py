"""The page of measurements is made from results."""

from __future__ import annotations

from bench.page import PAGE, page
from bench.report import Measurement, medians, side_by_side
from bench.suite import BENCHMARKS

MACHINE = {
    "cores": 2,
    "cpu": "a CPU",
    "kernel": "6.1",
    "python": "3.11",
    "sqlite": "3.40",
    "file_system": "ext4",
    "fdatasync_p50_us": 400.0,
    "load_average_1min": 0.1,
    "mosquitto": "2.0.11",
    "nats-server": None,
    "librdkafka": "2.6",
}


def test_a_result_becomes_a_section_with_a_row_for_each_number() -> None:
    rows = [
        {"subject": "tidegate edge", "value": 115_000.4, "unit": "PUBACK/s", "note": "on disk"},
        {"subject": "growth", "value": -1.25, "unit": "MiB", "note": ""},
    ]
    text = page([{"benchmark": "puback", "machine": MACHINE, "runs": 3, "measurements": rows}])
    assert "fdatasync p50 400 us" in text
    assert "Peers: mosquitto 2.0.11, librdkafka 2.6." in text
    assert "## puback" in text
    assert "`python -m bench puback --runs 3`" in text
    assert "| tidegate edge | 115,000 | PUBACK/s | on disk |" in text
    assert "| growth | -1.25 | MiB |  |" in text


def test_the_page_has_every_benchmark() -> None:
    text = PAGE.read_text(encoding="utf-8")
    assert [line[3:] for line in text.splitlines() if line.startswith("## ")] == list(BENCHMARKS)


def test_each_row_is_the_median_of_its_own_runs() -> None:
    runs = [
        [Measurement(subject=name, value=value, unit="") for name, value in zip("ab", values, strict=True)]
        for values in [(9, 20), (1, 30), (5, 10)]
    ]
    assert [(row.subject, row.value) for row in medians(runs)] == [("a", 5), ("b", 20)]


def test_rows_meet_those_of_another_commit_by_subject_and_unit() -> None:
    def rows(*given):
        return [Measurement(subject=subject, value=value, unit=unit) for subject, value, unit in given]

    ours = rows(("new", 1, "s"), ("produce", 300, "MB/s"), ("produce", 2, "ms"), ("idle", 1, "%"))
    theirs = rows(("produce", 4, "ms"), ("produce", 200, "MB/s"), ("idle", 0, "%"))
    assert [line.split() for line in side_by_side(ours, theirs, "v1").splitlines()] == [
        ["v1", "now", "now/then"],
        ["new", "-", "1.00", "-", "s"],
        ["produce", "200", "300", "1.50", "MB/s"],
        ["produce", "4.00", "2.00", "0.50", "ms"],
        ["idle", "0.00", "1.00", "-", "%"],
    ]
