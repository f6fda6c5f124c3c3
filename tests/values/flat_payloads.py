"""Makes seeded events whose payloads are flat, or nearly so, with everything that a shortcut could get wrong."""

import json
import random
from datetime import UTC, datetime, timedelta, timezone

from tidegate import Event
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_values.payloads import keys

NOW_MS = 1_800_000_000_000
MAPPINGS = TopicMappings(
    TopicMapping.parse(one) for one in ({"topic": "named", "per_client": True}, {"topic": "mapped", "ignore": ["bar"]})
)

PLAIN_KEYS = ["celsius", "bar", "rssi", "starts", "door", "humidity", "state", "é", "a.b", "a,b", "a/b", ""]
NAMING_KEYS = ["id", "device_id", "mac", "sensor", "model", "channel", "name", "order_id", "from", "to", "value", "V"]
ROLE_KEYS = sorted(keys._ALL_WORDS)
ODD_KEYS = ["a\0", "k" * 65, "k" * 512, "k" * 513, "2027-01-15T08:00:00Z", "1800000000", "TempUnit", "T", 'q"\\']
TIME_KEYS = [*keys._TIME, "Time", "TS", "time_stamp", "@timestamp", "created_at"]
ODD_NUMBERS = [
    *("0", "-0", "-0.0", "1e38", "-1e38", "9.9e37", "1e-100", "-1e-100", "1.1e-100", "5e-324", "1e999", "1E2", "192"),
    *("NaN", "Infinity", "-Infinity", "nan", str(2**53 + 1), str(2**64 - 1), str(2**64), "9" * 39, "9" * 400),
]
ODD_TEXTS = [
    *("ON", "off", " on ", "Closed", "ye\u017f", " 7", "-1e3", "21,5", "1,234", "21.5 °C", "40%", "5 a:b", "12:30"),
    *("0310", "21.5", "1.2.3", "", "nan", "Bad", "good", "°C", "a\0\n", "x" * 300, "\ud800", "٣", "aa:bb:cc:dd:ee:ff"),
    *("230V", "3C", "12AB", "\u22125", "\uff15", "1 234,5", "(1.5)", "1.5-", "<5", "- 3", "1,234.5", "5\xa0°C", "0x1F"),
    *('{"a": 1}', '[{"a": 1}]', "[1]", '{"a"', "{a:", "2027-01-15T08:00:00Z", "2027-01-15"),
]
CONTAINERS = ["{}", "[]", "[1, 2]", '{"id": "a", "c": 1}', '{"seconds": 1800000000}']
NEAR_LAGS_MS = [0, 0, 1, 250, 5_000, -1, -3_000]
FAR_LAGS_MS = [1_679_999, 1_680_000, -120_000, -120_001, -1_680_000, 3_600_000, -3_600_000, 10**10, 10**12]
ODD_TIMES_MS = [-1, 0, 10**12, 1_577_836_800_000, 4_102_444_799_999, 4_102_444_800_000]


def events(seed, count):
    chance = random.Random(seed)
    for number in range(1, count + 1):
        time_ms = chance.choice(ODD_TIMES_MS) if chance.random() < 0.04 else NOW_MS + 1000 * number
        headers = {
            "edge": chance.choice(["site-1"] * 9 + [""]),
            "topic": chance.choice(["a"] * 5 + ["b", "named", "mapped"]),
            "sequence": chance.choice([str(number)] * 9 + ["", "007"]),
            "received": chance.choice([str(time_ms)] * 9 + ["", str(time_ms + 700), str(time_ms - 10**7), "5"]),
            "content-type": chance.choice([""] * 9 + ["application/cbor", "application/senml+json"]),
        }
        yield Event(
            stream=chance.choice(["events", "other"]),
            partition=0,
            offset=number,
            device=chance.choice(["d1", "d2"]),
            event_time_ms=time_ms,
            payload=_payload(chance, time_ms).encode(errors="backslashreplace"),
            headers=[(name, text.encode()) for name, text in headers.items() if text],
            mappings=chance.choice([MAPPINGS] * 3 + [None]),
        )


def _payload(chance, time_ms):
    if chance.random() < 0.05:
        return _raw(chance, oddness=0.5)
    oddness = chance.choice([0, 0.1, 0.4])
    members = [(_key(chance, oddness), _raw(chance, oddness)) for _ in range(chance.randrange(6))]  # with duplicates
    members += [(chance.choice(TIME_KEYS), _time(chance, time_ms)) for _ in range(chance.choice([0, 0, 1, 1, 2]))]
    chance.shuffle(members)
    text = ",".join(f"{json.dumps(key, ensure_ascii=chance.random() < 0.5)}:{raw}" for key, raw in members)
    return chance.choice(["{%s}"] * 40 + [" {%s}\n", "{%s}\0", "{%s", "[{%s}]"]) % text


def _key(chance, oddness):
    is_odd = chance.random() < oddness
    return chance.choice(chance.choice([ROLE_KEYS, ROLE_KEYS, ODD_KEYS] if is_odd else [PLAIN_KEYS, NAMING_KEYS]))


def _raw(chance, oddness):
    if chance.random() < oddness:
        return chance.choice([*ODD_NUMBERS, *map(json.dumps, ODD_TEXTS), *CONTAINERS])
    return json.dumps(chance.choice([chance.uniform(-50, 50), chance.randrange(300), True, False, None, "idle", "th7"]))


def _time(chance, time_ms):
    own_ms = time_ms - chance.choice(NEAR_LAGS_MS if chance.random() < 0.8 else FAR_LAGS_MS)
    time = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=own_ms)
    iso = time.isoformat()
    texts = [iso, iso.replace("+00:00", "Z"), iso[:19], iso.replace("T", " "), f"/Date({own_ms})/", "2027-13-01T00:00Z"]
    texts += [time.astimezone(timezone(timedelta(hours=2))).isoformat(), str(own_ms)]
    return json.dumps(chance.choice([*texts, own_ms, own_ms // 1000, own_ms / 1000, own_ms * 10**6, 17, None]))
