"""Reads SenML and Sparkplug B, which define their records' names, times and units themselves."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from tidegate_values.event import Event
from tidegate_values.payloads.collector import Scope
from tidegate_values.payloads.documents import Reader
from tidegate_values.payloads.identity import text_of
from tidegate_values.payloads.model import NAME_CHARS_MAX, WHOLE_PAYLOAD
from tidegate_values.payloads.scalars import number_of, time_ms_of, unit_of
from tidegate_wire.sparkplug.message import Message

_SENML_LABELS: Final = {
    -1: "bver", -2: "bn", -3: "bt", -4: "bu", -5: "bv", -6: "bs",
    0: "n", 1: "u", 2: "v", 3: "vs", 4: "vb", 5: "s", 6: "t", 7: "ut", 8: "vd",
}  # fmt: skip
"""RFC 8428, section 6."""
SENML_KEYS: Final = frozenset({*_SENML_LABELS, *_SENML_LABELS.values()})
_SENML_RELATIVE_S_END: Final = 2**28


def is_senml(document: Any, event: Event) -> bool:
    """Whether a decoded payload is a SenML pack."""
    if not isinstance(document, list) or not document or not all(isinstance(one, dict) for one in document):
        return False
    first = document[0]
    if isinstance(first.get("bn", first.get(-2)), str) or "senml" in (event.content_type or "").lower():
        return True
    return any("n" in one or 0 in one for one in document) and all(one.keys() <= SENML_KEYS for one in document)


def with_bases(records: Iterable[dict[Any, Any]]) -> Iterator[dict[Any, Any]]:
    """Yield each record of a pack with the keys of JSON, and with the base fields of the records before it."""
    base: dict[str, Any] = {}
    for labelled in records:
        record = {_SENML_LABELS.get(key, key): value for key, value in labelled.items()}
        base |= {key: record[key] for key in ("bn", "bt", "bu", "bv", "bs") if key in record}
        yield record | base


def read_senml(found: Reader, records: list[dict[Any, Any]], scope: Scope) -> None:
    """Resolve the records as RFC 8428, section 4.6 says. A relative time counts from the event's time."""
    found.is_full |= len(records) > found.items_left
    for record in with_bases(records[: found.items_left]):
        parts = (record.get("bn"), record.get("n"))
        name = "".join(text_of(part[: NAME_CHARS_MAX + 1]) for part in parts if isinstance(part, str)) or WHOLE_PAYLOAD
        time_s = (number_of(record.get("bt")) or 0) + (number_of(record.get("t")) or 0)
        # Some devices send milliseconds, although the RFC says seconds.
        time_ms = time_ms_of(time_s) or 1000 * time_s + (found.time_ms if time_s < _SENML_RELATIVE_S_END else 0)
        own = scope._replace(
            time_ms=found.declared_time_ms(time_ms if found.uses_own_times else None),
            unit=unit_of(record.get("u", record.get("bu"))),
        )
        keys = [key for key in ("v", "vb", "vs", "vd", "s") if key in record]
        for key in keys:
            raw = record[key]
            if offset := number_of(record.get(f"b{key}")):
                raw = found.with_base(raw, offset)
            found.read(f"{name}.sum" if key == "s" and len(keys) > 1 else name, raw, 1, own)


def read_sparkplug(found: Reader, message: Message, scope: Scope) -> None:
    """Add the metrics of a birth or of data, or those that a death makes stale. A command reports nothing."""
    if message.stale is not None:
        time_ms = found.declared_time_ms(message.time_ms if found.uses_own_times else None)
        stale = scope._replace(time_ms=time_ms, quality="stale")
        for device, names in message.stale.items():
            for name in names:
                found.add(text_of(f"{device}/{name}" if device else name), None, stale)
    elif message.type.endswith(("BIRTH", "DATA")):
        prefix = f"{message.device}/" if message.device else ""
        # Arrays and data sets come last, so that they don't crowd out the other metrics.
        for metric in sorted(message.metrics, key=lambda one: isinstance(one.value, list)):
            time_ms = found.declared_time_ms(metric.time_ms if found.uses_own_times else None)
            own = Scope(time_ms, True, metric.quality, unit_of(metric.unit), (), scope.device, metric)
            found.read(text_of(prefix + metric.label), metric.value, 1, own)
