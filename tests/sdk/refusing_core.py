"""Provides a proxy between a client and the core, which refuses a request like a node that has just stopped
coordinating a group.
"""

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tidegate_core.protocol.translate import lower
from tidegate_core.protocol.versions import Api
from tidegate_runtime.address import Address
from tidegate_wire.kafka.messages import ErrorCode, decode_request_header, encode_response


class RefusingCore:
    """Passes a core's connections on, and answers some requests itself; the core advertises this address."""

    def __init__(self, core: Address) -> None:
        self.refusals_left = 0
        """How many are answered NOT_COORDINATOR from now on."""
        self.commit_errors: list[ErrorCode] = []
        """The answers to the next commits, which must be for the first partition of `stream`."""
        self.stream = ""
        self._core = core

    @asynccontextmanager
    async def listening(self, port: int) -> AsyncIterator[None]:
        connections: set[asyncio.Task[None]] = set()

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            connections.add(asyncio.create_task(self._pass_on(reader, writer)))

        async with await asyncio.start_server(accept, "127.0.0.1", port):
            yield
        for connection in connections:
            connection.cancel()
        await asyncio.gather(*connections, return_exceptions=True)

    async def _pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        refused: dict[int, bytes] = {}
        core_reader, core_writer = await asyncio.open_connection(self._core.host, self._core.port)
        try:
            async with asyncio.TaskGroup() as ways:
                ways.create_task(self._requests(reader, core_writer, refused))
                ways.create_task(_responses(core_reader, writer, refused))
        finally:  # the first side that closes ends the other
            for end in (writer, core_writer):
                end.transport.abort()

    async def _requests(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, refused: dict[int, bytes]
    ) -> None:
        while True:
            frame = await _frame(reader)
            header = decode_request_header(memoryview(frame))
            if header.api_key == Api.OFFSET_FETCH and self.refusals_left:
                self.refusals_left -= 1
                group = {"group_id": "", "topics": [], "error_code": ErrorCode.not_coordinator}
                response = lower(Api.OFFSET_FETCH, header.api_version, {"groups": [group]})
                refused[header.correlation_id] = bytes(encode_response(response, header.correlation_id))
            if header.api_key == Api.OFFSET_COMMIT and self.commit_errors:
                # The core gets a request without effect instead, which keeps the responses in order.
                partition = {"partition_index": 0, "error_code": self.commit_errors.pop(0)}
                topics = [{"name": self.stream, "partitions": [partition]}]
                response = lower(Api.OFFSET_COMMIT, header.api_version, {"topics": topics})
                refused[header.correlation_id] = bytes(encode_response(response, header.correlation_id))
                frame = struct.pack(">hhih", Api.API_VERSIONS, 0, header.correlation_id, -1)
            writer.write(struct.pack(">i", len(frame)) + frame)


async def _responses(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, refused: dict[int, bytes]) -> None:
    while True:
        frame = await _frame(reader)
        (correlation_id,) = struct.unpack_from(">i", frame)
        writer.write(refused.pop(correlation_id, struct.pack(">i", len(frame)) + frame))


async def _frame(reader: asyncio.StreamReader) -> bytes:
    (length,) = struct.unpack(">i", await reader.readexactly(4))
    return await reader.readexactly(length)
