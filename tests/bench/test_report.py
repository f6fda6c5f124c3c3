"""Tests the benchmarks' reports, and that the page of measurements names every benchmark."""

from pathlib import Path

from bench.report import Measurement, medians, print_table, ratio, side_by_side
from bench.suite import BENCHMARKS


def test_the_page_names_every_benchmark() -> None:
    text = (Path(__file__).parents[2] / "docs" / "reference" / "measurements.md").read_text(encoding="utf-8")
    assert [name for name in BENCHMARKS if f"`{name}`" not in text] == []


def test_each_row_is_the_median_of_its_own_runs() -> None:
    runs = [
        [Measurement(subject=name, value=value, unit="") for name, value in zip("ab", values, strict=True)]
        for values in [(9, 20), (1, 30), (5, 10)]
    ]
    assert [(row.subject, row.value) for row in medians(runs)] == [("a", 5), ("b", 20)]


def test_a_ratio_is_the_median_of_each_runs_own_ratio_and_shows_its_range(capsys) -> None:
    print_table("", medians([[ratio("a", *pair)] for pair in [(1, 10), (2, 1), (9, 3)]]), 0)
    assert "2.00 ratio (0.10 to 3.00 in 3 runs)" in capsys.readouterr().out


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
