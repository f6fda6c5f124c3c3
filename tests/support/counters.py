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


PLUG = {"max_rate": "3.6/h"}
CASES = [
    Case("decimals", RATE, [12.3, 12.4, 12.4, 12.7], [0.1, 0, 0.3]),
    Case("unsigned rollover", RATE | BITS_16, [65_400, 65_500, 64, 164], [100, 100, 100]),
    Case("rollover of an idle meter", RATE | BITS_16, [65_500, 65_500, 64, 64], [0, 100, 0]),
    Case("signed rollover", RATE | SIGNED, [2**31 - 150, 2**31 - 50, 50 - 2**31, 150 - 2**31], [100, 100, 100]),
    Case("signed counter passes 0", RATE | SIGNED, [-150, -50, 50, 150], [100, 100, 100]),
    Case("reset of a negative register", RATE | SIGNED, [-M, 100 - M, 30, 130], [100, 30, 100]),
    Case("negative scale", RATE | BITS_16 | {"scale": -0.1}, [150, 50, 65_486, 65_386], [10, 10, 10]),
    Case("reset with an offset", RATE | {"offset": 7000}, [900, 1000, 40, 140], [100, 40, 100]),
    Case("reset to 0", RATE, [M, M + 100, 0, 100], [100, 0, 100]),
    Case("reset to a small number", RATE, [M, M + 100, 40, 140], [100, 40, 100]),
    Case("reset in the upper half", RATE | BITS_16, [60_000, 60_100, 0, 100], [100, 0, 100]),
    Case("daily reset", RATE, [12.3, 12.3, 0, 0, 0, 0.4], [0, 0, 0, 0, 0.4]),
    Case("rain gauge", {"max_rate": "50/h"}, [0, 0.2, 0.4, 0.4, 0, 0, 0.2, 0.4], [0.2, 0.2, 0, 0, 0, 0.2, 0.2]),
    Case("false zeros of a small total", PLUG, [3.73, 3.74, 0, 0, 0, 3.78, 3.79], [0.01, None, None, None, 0.04, 0.01]),
    Case("first reading is a false 0", RATE, [0, 12_345.6, 12_345.7, 12_345.8], [None, 0.1, 0.1]),
    Case("new meter", RATE, [0, 0, 40, 41, 41, 90], [0, 40, 1, 0, 49]),
    Case("false reset", RATE, [5000, 5100, 5, 6, 5300, 5400], [100, None, None, 200, 100]),
    Case("digit missing", RATE | BITS_16, [50_000, 50_100, 5_020, 50_300, 50_400], [100, None, 200, 100]),
    Case("digit added", RATE, [M, M + 100, 10 * M, M + 300, M + 400], [100, None, 200, 100]),
    Case("replaced by a lower meter", RATE, [M, M + 100, 40_000, 40_100], [100, None, 100]),
    Case("replaced by a higher meter", RATE, [M, M + 100, 2 * M, 2 * M + 100], [100, None, 100]),
    Case("digit added twice", RATE, [M, M + 50, 10 * M, 10 * M + 90, M + 90, M + 99], [50, None, None, 40, 9]),
    Case("false zeros of an idle meter", RATE, [M, M, 0, 0, 0, M, M], [0, 0, 0, 0, 0, 0]),
    Case("false 0", RATE, [M, M + 100, 0, M + 300, M + 400], [100, None, 200, 100]),
    Case("false 0 near the top", RATE | BITS_16, [65_401, 65_451, 0, 65_501], [50, None, 50]),
    Case("spike before a rollover", RATE | BITS_16, [65_400, 65_500, 30_000, 64], [100, None, 100]),
    Case("stuck error code", RATE, [M, M, 2**32 - 1, 2**32 - 1, 2**32 - 1], [0, None, None, None]),
    Case("large steps", BITS_16 | {"max_rate": "50/s"}, [20_000, 45_000, 4_464, 29_464, 54_464, 13_928], [25_000] * 5),
    Case("fall without a wrap", RATE, [65_400, 65_500, 30_000, 30_100], [100, None, 100]),
    Case("noise", RATE, [1000, 1010, 1009, 1012, 1020], [10, 0, 2, 8]),
    Case("slightly beyond the rate", RATE, [0, 167, 340], [167, None]),
    Case("coarse ticks", {"max_rate": "2/h"}, [12.3, 12.3, 12.4, 12.4, 12.9], [0, 0.1, 0, None], step_s=1),
    Case("ticks of 10", {"max_rate": "20/h"}, [730, 730, 740, 740, 760], [0, 10, 0, None], step_s=60),
    Case("low twice", {"max_rate": "48000/h"}, LOW_TWICE, [10, 0, 0, 4, 10], step_s=15),
    Case("high twice", {"max_rate": "3/h"}, HIGH_TWICE, [0.00065, None, None, 0.01172, 0.00002], step_s=291),
    Case("false 0 before a pause", {"max_rate": "15/h"}, [1400.3, 0, 1400.3], [None, None], step_s=5 * 86_400),
    Case("false 0 among daily readings", {"max_rate": "50/h"}, [120, 0, 140, 150], [None, None, 10], step_s=86_400),
    Case("false 0 within the rate", PLUG, [0.2, 0.25, 0, 0.3], [0.05, None, None], step_s=300),
    Case("lost save", PLUG, [29.9, 29.95, 29.0, 29.05], [0.05, None, 0.05], step_s=300),
    Case("boot with a 0, then a lost save", PLUG, [500, 0, 497.41, 497.43, 497.45], [None, None, 0.02, 0.02]),
    Case("rise of nearly a tick", {"max_rate": "3/h"}, [425, 426.01, 427.01], [None, None], step_s=300),
    Case("clear rollover", {"wraps_at": 2**32, "max_rate": "12500000/s"}, [2**32 - M, 50], [M + 50], step_s=300),
    Case("reboot or rollover", {"wraps_at": 2**32, "max_rate": "12500000/s"}, [2**31, 50], [None], step_s=300),
    Case("equal times", RATE, [7, 7, 8, 500], [0, 1, None], step_s=0),
    Case("extreme numbers", RATE | {"scale": 1e-30}, [1e-290, 2e-290, 9e37, 1e-290], [0, 0, 0]),
]
