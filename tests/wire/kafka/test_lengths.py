"""Tests that lengths are found where kio writes them, and that a false length never reaches kio."""

from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import UTC, datetime, timedelta
from io import BytesIO
from types import UnionType
from typing import get_args, get_origin
from uuid import UUID

import pytest
from kio.serial import entity_writer

from tidegate_core.protocol.versions import VERSIONS
from tidegate_wire.kafka.lengths import skipper
from tidegate_wire.kafka.messages import (
    ErrorCode,
    MessageError,
    decode_request,
    decode_request_header,
    encode_request,
    request_type,
    response_type,
)

VALUES = {
    "string": "text",
    "bytes": b"abc",
    "records": b"abc",
    "uuid": UUID(int=7),
    "error_code": ErrorCode.corrupt_message,
    "timedelta_i32": timedelta(seconds=1),
    "timedelta_i64": timedelta(seconds=1),
    "datetime_i64": datetime(2020, 1, 1, tzinfo=UTC),
}


def filled(kind, kafka_type=None, *, nulls=False):
    if get_origin(kind) is UnionType:
        return None if nulls else filled(get_args(kind)[0], kafka_type)
    if get_origin(kind) is tuple:
        return (filled(get_args(kind)[0], kafka_type, nulls=nulls),) * 2
    if is_dataclass(kind):
        return kind(**{one.name: filled(one.type, one.metadata.get("kafka_type"), nulls=nulls) for one in fields(kind)})
    return VALUES.get(kafka_type, 1)


def schemas(api, *kinds):
    found = []
    for version in range(VERSIONS[api][1] + 1):
        with suppress(MessageError):  # older than kio's
            found += [kind(api, version) for kind in kinds]
    assert found
    return found


@pytest.mark.parametrize("api", sorted(VERSIONS))
def test_every_message_is_stepped_over_to_its_very_end(api):
    for schema in schemas(api, request_type, response_type):
        for nulls in (False, True):
            written = BytesIO()
            entity_writer(schema)(written, filled(schema, nulls=nulls))
            assert skipper(schema)(written.getvalue(), 0) == written.tell(), schema


def test_a_length_of_billions_at_any_place_of_a_request_does_not_end_the_process():
    refusals = 0
    for api in VERSIONS:
        frame = encode_request(filled(schemas(api, request_type)[-1]), 1, None)[4:]
        header = decode_request_header(frame)
        for at in range(header.body_offset, len(frame)):
            try:
                decode_request(header, frame[:at] + b"\xff\xff\xff\xff\x0f" + frame[at + 1 :])
            except MessageError as error:
                refusals += "a length of 4294967294" in str(error)
    assert refusals > len(VERSIONS)
