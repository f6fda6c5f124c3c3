"""Topic and payload shapes of real devices and gateways, with invented values.

`common.json` was at hand when the rules for reading payloads were written. `more_vendors.json` and `second_round.json`
were each collected before the rules were fitted to them. A language model wrote the expected readings from the sources
in `shape_from`.

A shape has these keys:

- `messages`: what one client publishes. `@KIND+N@` in a payload is the time N seconds after `BASE_S`. Local times are
  those of Europe/Berlin.
- `expected`: the readings. Those with equal `device`, `name` and `unit` belong to one sensor. The words of `name` must
  occur in the series' device, topic or field. `at` is the reading's own time. One with `quality` must give no number.
- `buffered`: the source sends readings late in ordinary use, so the time of arrival is not good enough.
- `settings.topics`: filters that cover the shape's topics.
- `mapping`: the mapping that the shape needs, if the rules alone don't read it fully.
"""

import json
import re
from datetime import UTC, datetime
from pathlib import Path
from zoneinfo import ZoneInfo

BASE_S = 1_780_000_000
ARRIVAL_S = BASE_S + 5000

COLLECTIONS = {
    path.stem: json.loads(path.read_text(encoding="utf-8"))["shapes"]
    for path in sorted(Path(__file__).parent.glob("*.json"))
}
SHAPES = [shape for shapes in COLLECTIONS.values() for shape in shapes]


def payload_of(message):
    return re.sub(r"@(\w+)\+(\d+)@", _time_text, message["payload"]).encode()


def _time_text(match):
    at_s = BASE_S + int(match[2])
    utc, local = datetime.fromtimestamp(at_s, UTC), datetime.fromtimestamp(at_s, ZoneInfo("Europe/Berlin"))
    return {
        "s": f"{at_s}",
        "ms": f"{at_s}000",
        "ns": f"{at_s}000000000",
        "iso": f"{utc:%FT%T}.000Z",
        "isonano": f"{utc:%FT%T}.000004900Z",
        "isocompact": f"{utc:%Y%m%dT%H%M%S}Z",
        "local": f"{local:%FT%T}",
        "localspace": f"{local:%F %T}",
    }[match[1]]
