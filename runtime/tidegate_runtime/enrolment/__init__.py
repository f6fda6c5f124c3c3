"""How sites join, renew their certificates and are revoked: the questions that a bridge answers at `join_listen`.

A connection is TLS, and carries one line of JSON each way. `{"error": ..., "hint": ...}` refuses.

    ask           who shows what               with           answer
    authorities   nobody, nothing                             authorities (PEM), to compare with a token's fingerprint
    join          a statement (the token)      key (PEM)      certificate; devices, the authority of those that enrol
    enrol         a device's token             key (PEM)      certificate
    reenrol       a device, its certificate    key (PEM)      certificate
    cacerts       nobody, nothing                             certificate: the CAs of the gateway, sites and devices
    check         an edge, its certificate     seen, wait,    seen, again_s; revoked, certificate and version if they
                                               version        have changed
    check         a node, its certificate      successor      again_s; certificate if it is due
    revoke        a statement
    list          a statement                                 joined, revoked, removed
    records       a statement                  offset,        a page of the site list's records; count, version, closed,
                                               version        unreadable
    sync          a statement                  records        closed: why the bridge admits no edge, or empty
    status        nobody, nothing                             closed

Statements are signed by the gateway's authority (`signing`, which alone needs `cryptography`).
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import ssl
from collections.abc import Mapping
from typing import Any, Final

from tidegate_runtime.address import Address
from tidegate_runtime.tls.identity import tls_failure
from tidegate_wire.errors import RefusedError, UnreachableError

SITES_STREAM: Final = "tidegate.sites"
"""Who joined and who is revoked, for ever, in partition 0."""

SYNC_HINT: Final = "run `tidegate site sync` where the CA's folder is"

QUESTION_BYTES_MAX: Final = 8_192

EST_PATH: Final = "/.well-known/est/"
"""Below it devices ask `enrol`, `reenrol` and `cacerts` in HTTP."""

FOLLOW_INTERVAL_S: Final = 1.0
"""Between two reads of it by a bridge or a core node."""
ANSWER_TIMEOUT_S: Final = 45.0
WAIT_S: Final = 4 * 3_600.0
"""How long a `check` with `wait` is held when there are no news: six handshakes a day are some 25 kB."""

_ANSWER_BYTES_MAX: Final = 16 * 1024 * 1024
_NEXT_ADDRESS_S: Final = 2.0
"""If one name stands for several bridges: how long a silent one is waited for before the next is tried too."""
_KEEPALIVE_S: Final = 120
"""Keeps a router's memory of a connection that waits, for some 80 kB a day."""


async def ask(bridge: Address, context: ssl.SSLContext, question: Mapping[str, object]) -> dict[str, Any]:
    """Ask a bridge, and return its answer.

    Raises:
        UnreachableError: there is none; the same question may be asked again.
        RefusedError: it says no.
    """
    hint = "is this join_listen of a bridge that runs?"
    try:
        answer = dict(json.loads(await _exchange(bridge, context, question)))
    except ssl.SSLError as error:
        hint = "the bridge's certificate has to name this host, and this machine's clock has to be right"
        raise UnreachableError(f"no TLS with the bridge at {bridge}: {tls_failure(error)}", hint=hint) from error
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or "no answer"
        raise UnreachableError(f"the bridge at {bridge} can't be reached: {reason}", hint=hint) from error
    except (ValueError, TypeError, RecursionError) as error:
        raise UnreachableError(f"the bridge at {bridge} gave no answer that can be read", hint=hint) from error
    if "error" in answer:
        kind = UnreachableError if answer.get("passes") else RefusedError
        raise kind(f"the bridge at {bridge}: {answer['error']}", hint=str(answer.get("hint", "")))
    return answer


async def _exchange(bridge: Address, context: ssl.SSLContext, question: Mapping[str, object]) -> bytes:
    async with asyncio.timeout(ANSWER_TIMEOUT_S):
        reader, writer = await asyncio.open_connection(
            bridge.host, bridge.port, ssl=context, limit=_ANSWER_BYTES_MAX, happy_eyeballs_delay=_NEXT_ADDRESS_S
        )
    try:
        if connected := writer.get_extra_info("socket"):
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_S // 8)
        writer.write(json.dumps(question).encode() + b"\n")
        async with asyncio.timeout(ANSWER_TIMEOUT_S + (WAIT_S if question.get("wait") else 0)):
            return await reader.readline()
    finally:
        writer.transport.abort()
