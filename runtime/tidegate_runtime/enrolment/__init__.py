"""Defines the protocol at a bridge's `join_listen`, with which sites join, renew certificates and are revoked.

A connection uses TLS, and carries one line of JSON each way. A refusal has `error`, `hint`, `passes` and `code`.

    ask           credentials                  with           answer
    authorities   none                                        authorities (PEM), to compare with a token's fingerprint
    join          a statement (the token)      key (PEM)      certificate; devices, the CA of devices that enrol
    claim         a reusable token's secret    key, site      as join, with the site's name; or site and is_waiting
                                               settings       both: settings, if the machine replaces another
    enrol         a device's token             key (PEM)      certificate
    reenrol       a device, its certificate    key (PEM)      certificate
    cacerts       none                                        certificate: the CAs of the gateway, sites and devices
    check         an edge, its certificate     seen, wait,    seen, again_s; revoked, certificate and version if they
                                               version        have changed
    check         a node, its certificate      successor      again_s; certificate if it is due
    rotations     none                         next           steps: those of all CA rotations. `check` also carries
                                                              each side's step, and the bridge's answer to `list` has
                                                              step, and the steps of all components
    reissue       none                         certificate    certificate: for the same key, if the CA is retired
    revoke        a statement
    list          a statement                                 joined, revoked, removed, has_tokens
    records       a statement                  offset,        a page of the site list's records; count, version, closed,
                                               version        unreadable
    sync          a statement                  records        closed: why the bridge admits no edge, or empty
    settings      a bridge, its certificate                   settings: those that all bridges share
    status        none                                        closed
    gateway       a statement, or a server's   port           nodes, is_built_in, needs_login, bridge_settings;
                  token                                       unreachable: why the bridge can't connect to that port
    apply         a server's token             key,           reply, which is empty until the signer has answered
                                               application
    collect       a statement                  token          applications
    deliver       a statement                  token, key,    is_taken
                                               part, number,
                                               is_last

An answer with `closed` also has `closed_code`, which is a `ClosedCode` or empty.
Statements are signed by the gateway's CA. That is done in `signing`, which needs `cryptography`.
"""

import asyncio
import json
import math
import os
import socket
import ssl
from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final

from tidegate_runtime.address import Address
from tidegate_runtime.enrolment.errors import NoConnectionError, StrangePeerError, decode_refusal
from tidegate_runtime.hints import as_root
from tidegate_runtime.proxy import IDLE_S_MIN, ProxyError, ProxyUrl, open_stream
from tidegate_runtime.tls.identity import TlsFault, tls_failure, tls_fault
from tidegate_wire.errors import UnreachableError
from tidegate_wire.fleet_size import SITES_MAX

SITES_STREAM: Final = "tidegate.sites"
"""The permanent log of joins and revocations, in partition 0."""

LOST_ROTATION: Final = (
    "this gateway was restored from before a step of a CA rotation; restore a newer backup, or see "
    "`tidegate manual operate/replace-ca`"
)
"""A reason why a bridge admits no edge. Neither waiting nor a sync of the site list removes it."""
SYNC_HINT: Final = "run `tidegate site sync` where the CA's folder is"
LIST_OUT_OF_DATE: Final = "the cluster's site list is out of date, so the bridge admits no edge"
NEEDS_SYNC: Final = f"{LIST_OUT_OF_DATE}; {SYNC_HINT}"
"""Another reason why a bridge admits no edge."""


class ClosedCode(StrEnum):
    """The code of each of these two reasons. A bridge sends it as `closed_code` beside the text."""

    NEEDS_SYNC = "needs sync"
    LOST_ROTATION = "lost rotation"


def closed_code(code: object, text: str) -> str:
    """Return the code that a bridge has sent. One of 0.6.0 sends only the text, which must not be reworded for now."""
    return str(code or {NEEDS_SYNC: ClosedCode.NEEDS_SYNC, LOST_ROTATION: ClosedCode.LOST_ROTATION}.get(text, ""))


NEW_SERVER_TOKEN: Final = "`tidegate server add` makes a new token"

QUESTION_BYTES_MAX: Final = 8_192

EST_PATH: Final = "/.well-known/est/"
"""The path under which devices send `enrol`, `reenrol` and `cacerts` over HTTP (EST, RFC 7030)."""

FOLLOW_INTERVAL_S: Final = 1.0
"""How often bridges and core nodes read the stream of sites."""
ANSWER_TIMEOUT_S: Final = 45.0
WAIT_S: Final = 4 * 3_600.0
"""How long a bridge holds a `check` with `wait` if nothing changes. Six handshakes a day cost about 25 kB."""

_ANSWER_BYTES_MAX: Final = 16 * 1024 * 1024
_LIST_BYTES_MAX: Final = 2_048 * SITES_MAX
"""The answer to `list` names every site, and every device that has enrolled."""
_KEEPALIVE_S: Final = 120
"""Keeps an idle connection alive in NAT routers, for about 80 kB a day."""


async def ask(
    bridge: Address, context: ssl.SSLContext, question: Mapping[str, object], proxy: ProxyUrl | None = None
) -> dict[str, Any]:
    """Send a request to a bridge, and return its answer.

    Raises:
        UnreachableError: no answer came; the request is safe to repeat.
        RefusedError: the bridge refused.
    """
    hint = "check that a bridge is running, and that this address is its join_listen"
    try:
        line = await _exchange(bridge, context, question, proxy)
        if line is None:  # fetch what the bridge would have sent at the end of the wait
            return await ask(bridge, context, {**question, "wait": False}, proxy) | {"again_s": 1}
        answer = dict(json.loads(line))
    except ProxyError as error:
        raise NoConnectionError(f"the bridge at {bridge} can't be reached: {error}", hint=error.hint) from error
    except ssl.SSLError as error:
        hint = "check that the bridge's certificate is valid for this host, and that this machine's clock is right"
        kind = StrangePeerError if tls_fault(error) is TlsFault.UNKNOWN_CA else UnreachableError
        raise kind(f"no TLS with the bridge at {bridge}: {tls_failure(error)}", hint=hint) from error
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or "no answer"
        raise NoConnectionError(f"the bridge at {bridge} can't be reached: {reason}", hint=hint) from error
    except (ValueError, TypeError, RecursionError) as error:
        raise StrangePeerError(f"the bridge at {bridge} sent no valid response", hint=hint) from error
    if "error" in answer:
        raise decode_refusal(answer, f"the bridge at {bridge}")
    return answer


async def _exchange(
    bridge: Address, context: ssl.SSLContext, question: Mapping[str, object], proxy: ProxyUrl | None
) -> bytes | None:
    """Return the answer, or None if the proxy has closed an idle long poll, which is no failure."""
    limit_bytes = _LIST_BYTES_MAX if question.get("ask") == "list" else _ANSWER_BYTES_MAX
    async with asyncio.timeout(ANSWER_TIMEOUT_S):
        reader, writer = await open_stream(bridge, context, proxy, limit_bytes=limit_bytes)
    loop, line = asyncio.get_running_loop(), b""
    idle_at_s = loop.time() + (IDLE_S_MIN if proxy and question.get("wait") else math.inf)
    try:
        if connected := writer.get_extra_info("socket"):
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_S // 8)
        writer.write(json.dumps(question).encode() + b"\n")
        async with asyncio.timeout(ANSWER_TIMEOUT_S + (WAIT_S if question.get("wait") else 0)):
            line = await reader.readline()
    except ConnectionError:
        if loop.time() < idle_at_s:
            raise
    finally:
        writer.transport.abort()
    return line if line or loop.time() < idle_at_s else None


def recover_hint() -> str:
    """Return what to do if a bridge's site list is out of date. It works whatever was rolled back."""
    return f"on the server that has the CA's folder, run `{as_root('tidegate site sync --recover')}`"
