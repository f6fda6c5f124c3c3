"""Takes the claims of completeness out of a status report that may be older than a rollback of the core. No I/O."""

from contextlib import suppress

from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, to_json
from tidegate_wire.uplink.receipts import Check


def without_claims(payload: bytes) -> bytes:
    """Return the report as the edge writes it while its checks are pending. Any other payload is returned unchanged."""
    with suppress(UplinkMessageError, ValueError):
        fields = from_json(payload, "presence")
        streams = fields.get("streams", [])
        if fields.get("has_receipts") is True and isinstance(streams, list):
            named = [one for one in streams if isinstance(one, dict) and isinstance(one.get("name"), str)]
            changes = {
                "complete_ms": 0,
                "streams": [one | {"complete_ms": 0} for one in named],
                "checks": {one["name"]: Check.PENDING.value for one in named},
            }
            return to_json(fields | changes)
    return payload
