"""Computes alarms from a sensor's whole history at once, without any code of the service."""

from itertools import pairwise
from math import inf


def excursions(samples, *, above, lasts_ms, hysteresis=0):
    """Return (began, raised, ended) for samples of (time, value), of which the last one holds for ever."""
    found, free_from = [], -inf
    for began, value in samples:
        if value > above and began > free_from:
            free_from = next((time for time, later in samples if time > began and later <= above), inf)
            if free_from >= began + lasts_ms:
                free_from = next(
                    (time for time, later in samples if time >= free_from and later <= above - hysteresis), inf
                )
                found.append((began, began + lasts_ms, None if free_from == inf else free_from))
    return found


def silences(times, silent_ms):
    return [(a, a + silent_ms, b) for a, b in pairwise([*times, None]) if b is None or b - a > silent_ms]
