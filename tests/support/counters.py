"""What faulty meters send, and the increase of each of their steps."""

from typing import NamedTuple

from tidegate_values.mapping_fields import FieldMeaning, Meaning

M = 5_000_000
RATE = {"max_rate": "1000/h"}
BITS_16 = {"wraps_at": 2**16}
SIGNED = {"wraps_at": 2**31, "wraps_to": -(2**31)}
LOW_TWICE = [5_688_556, 5_688_566, 5_213_928, 5_213_930, 5_688_570, 5_688_580]
HIGH_TWICE = [425.89355, 425.8942, 426.90498, 426.90592, 425.90592, 425.90594]


class Case(NamedTuple):
    name: str
    settings: dict
    sent: list
    increases: list
    step_s: int = 600


def meaning_of(settings):
    return Meaning([FieldMeaning(**{"name": "n", "kind": "counter", **settings})])


def both(name, settings, sent, increases):
    return Case(name, settings, sent, increases), Case(f"{name}, with a rate", settings | RATE, sent, increases)


CASES = [
    *both("decimals", {}, [12.3, 12.4, 12.4, 12.7], [0.1, 0, 0.3]),
    *both("unsigned rollover", BITS_16, [65_400, 65_500, 64, 164], [100, 100, 100]),
    *both("rollover of an idle meter", BITS_16, [65_500, 65_500, 64, 64], [0, 100, 0]),
    *both("signed rollover", SIGNED, [2**31 - 150, 2**31 - 50, 50 - 2**31, 150 - 2**31], [100, 100, 100]),
    *both("signed counter passes 0", SIGNED, [-150, -50, 50, 150], [100, 100, 100]),
    *both("reset of a negative register", SIGNED, [-M, 100 - M, 30, 130], [100, 30, 100]),
    *both("negative scale", {"scale": -0.1, **BITS_16}, [150, 50, 65_486, 65_386], [10, 10, 10]),
    *both("reset with an offset", {"offset": 7000}, [900, 1000, 40, 140], [100, 40, 100]),
    *both("reset to 0", {}, [M, M + 100, 0, 100], [100, 0, 100]),
    *both("reset to a small number", {}, [M, M + 100, 40, 140], [100, 40, 100]),
    *both("reset in the upper half", BITS_16, [60_000, 60_100, 0, 100], [100, 0, 100]),
    *both("daily reset", {}, [12.3, 12.3, 0, 0, 0, 0.4], [0, 0, 0, 0, 0.4]),
    *both("rain gauge", {}, [0, 0.2, 0.4, 0.4, 0, 0, 0.2, 0.4], [0.2, 0.2, 0, 0, 0, 0.2, 0.2]),
    *both("false zeros of a small total", {}, [3.73, 3.74, 0, 0, 0, 3.78, 3.79], [0.01, 0, 0, 0, None, 0.01]),
    *both("first reading is a false 0", {}, [0, 12_345.6, 12_345.7, 12_345.8], [None, 0.1, 0.1]),
    *both("new meter", {}, [0, 0, 40, 41, 41, 90], [0, 40, 1, 0, 49]),
    *both("false reset", {}, [5000, 5100, 5, 6, 5300, 5400], [100, 5, 1, None, 100]),
    *both("digit missing", BITS_16, [50_000, 50_100, 5_020, 50_300, 50_400], [100, None, None, 100]),
    *both("digit added", {}, [M, M + 100, 10 * M, M + 300, M + 400], [100, None, None, 100]),
    *both("replaced by a lower meter", {}, [M, M + 100, 40_000, 40_100], [100, None, 100]),
    *both("replaced by a higher meter", {}, [M, M + 100, 2 * M, 2 * M + 100], [100, None, 100]),
    *both("digit added twice", {}, [M, M + 50, 10 * M, 10 * M + 90, M + 90, M + 99], [50, None, 90, None, 9]),
    *both("false zeros of an idle meter", {}, [M, M, 0, 0, 0, M, M], [0, 0, 0, 0, None, 0]),
    Case("false 0", {}, [M, M + 100, 0, M + 300, M + 400], [100, None, None, 100]),
    Case("false 0, with a rate", RATE, [M, M + 100, 0, M + 300, M + 400], [100, 0, None, 100]),
    Case("large steps", BITS_16, [20_000, 45_000, 4_464, 29_464, 54_464, 13_928], [25_000] * 5),
    Case("fall without a wrap", {}, [65_400, 65_500, 30_000, 30_100], [100, None, 100]),
    Case("noise", {}, [1000, 1010, 1009, 1012, 1020], [None, None, None, 8]),
    Case("noise, with a rate", RATE, [1000, 1010, 1009, 1012, 1020], [10, -1, 3, 8]),
    Case("burst after a rest", {}, [5, 5, 9000, 9001], [0, 8995, 1]),
    Case("slightly beyond the rate", RATE, [0, 166, 336], [166, None]),
    Case("coarse ticks", {"max_rate": "2/h"}, [12.3, 12.3, 12.4, 12.4, 12.9], [0, 0.1, 0, None], step_s=1),
    Case("low twice", {}, LOW_TWICE, [10, None, 2, None, 10], step_s=15),
    Case("low twice, with a rate", {"max_rate": "48000/h"}, LOW_TWICE, [10, None, 2, None, 10], step_s=15),
    Case("high twice", {}, HIGH_TWICE, [0.00065, None, 0.00094, None, 0.00002], step_s=291),
    Case("high twice, with a rate", {"max_rate": "3/h"}, HIGH_TWICE, [0.00065, None, 0.00094, None, 0.00002], 291),
    Case("low for hours", {}, [M, M, M - 900, M - 900, M - 900, M, M], [0, None, 0, 0, None, 0], step_s=3600),
    Case("high, then low", {}, [500, 900, 900, 501, 502, 300, 300, 503], [None, 0, None, 1, None, 0, None]),
    Case("fall after the near hours", {}, [500, 900, 900, 900, 900, 900, 600], [400, 0, 0, 0, 0, None], step_s=3600),
    Case("bursts", {}, [425.1, 425.1, 425.9, 425.9, 425.91, 427, 427], [0, 0.8, 0, 0.01, 1.09, 0]),
    Case("false 0 before a pause", {"max_rate": "15/h"}, [1400.3, 0, 1400.3], [0, None], step_s=5 * 86_400),
    Case("false 0 among daily readings", {"max_rate": "50/h"}, [120, 0, 140, 150], [0, None, 10], step_s=86_400),
    Case("false 0 within the rate", {"max_rate": "3.6/h"}, [0.2, 0.25, 0, 0.3], [0.05, 0, None], step_s=300),
    Case("fall of nearly a tick", {"max_rate": "3.6/h"}, [29.9, 29.95, 29.0, 29.05], [0.05, None, 0.05], step_s=300),
    Case("rise of nearly a tick", {"max_rate": "3/h"}, [425, 426.01, 427.01], [None, None], step_s=300),
    Case("reboot or rollover", {"wraps_at": 2**32, "max_rate": "12500000/s"}, [2**32 - M, 50], [M + 50], step_s=300),
    Case("equal times", RATE, [7, 7, 8, 500], [0, 1, None], step_s=0),
    Case("extreme numbers", RATE | {"scale": 1e-30}, [1e-290, 2e-290, 9e37, 1e-290], [0, None, 0]),
]
