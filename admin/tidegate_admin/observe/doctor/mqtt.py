"""Checks that a bridge or broker accepts MQTT connections, by sending a real CONNECT and a DISCONNECT."""

import asyncio
import contextlib
import os
import socket
import ssl
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

from tidegate_admin.fleet.sites.inspection import check_not_inspected
from tidegate_admin.observe.doctor.findings import EXIT_REFUSED, EXIT_UNREACHABLE, Finding, failed, ok
from tidegate_admin.observe.doctor.tls import tls_remedy
from tidegate_runtime.address import MqttUrl
from tidegate_runtime.proxy import CONNECT_TIMEOUT_S, TUNNEL_TIMEOUT_S, ProxyError, ProxyUrl, open_stream
from tidegate_runtime.tls.identity import (
    ClientTls,
    TlsFault,
    TlsIdentity,
    TlsTrust,
    read_certificate,
    speaks_tls,
    tls_failure,
    tls_fault,
)
from tidegate_wire.errors import UnreachableError
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.errors import ConnectReturnCode, MqttError
from tidegate_wire.mqtt.packets import Connack, Connect, Disconnect, ProtocolVersion, Publish
from tidegate_wire.mqtt.states import ClientConnection

TIMEOUT_S: Final = 5.0
_ANSWER_BYTES_MAX: Final = 4_096
"""An MQTT 3.1.1 CONNACK has only four bytes."""


class MqttAnswer(Enum):
    """The outcome of a CONNECT."""

    ACCEPTED = "accepted"
    REFUSED = "refused"
    SILENT = "silent"
    """The TCP connection was accepted, but no answer came."""
    STRANGE = "strange"
    """The answer was not MQTT."""
    CLOSED = "closed"
    """The connection ended without an answer."""
    UNREACHABLE = "unreachable"
    NO_TLS = "no TLS"
    """The TLS handshake failed, or only one end uses TLS."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MqttReach:
    """The outcome of a CONNECT, and how long it took."""

    url: MqttUrl
    answer: MqttAnswer
    reason: str = ""
    took_ms: float = 0.0
    remedy: str = ""
    """What to do about a proxy that opened no tunnel."""
    fault: TlsFault | None = None


async def measure_mqtt(
    url: MqttUrl,
    identity: ClientTls | None = None,
    *,
    timeout_s: float = TIMEOUT_S,
    prefix: str = "tidegate-",
    event: tuple[str, bytes] | None = None,
    proxy: ProxyUrl | None = None,
) -> MqttReach:
    """Connect with a random client id, publish `event` (a topic and a payload) if there is one, and disconnect."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    writer: asyncio.StreamWriter | None = None
    timeout_s += TUNNEL_TIMEOUT_S + CONNECT_TIMEOUT_S if proxy else 0
    try:
        async with asyncio.timeout(timeout_s):
            tls = (identity or TlsTrust()).client_context() if url.is_tls else None
            reader, writer = await open_stream(url.address, tls, proxy)
            version = ProtocolVersion.V311
            client_id = f"{prefix}doctor-{os.urandom(4).hex()}"
            password = None if url.password is None else url.password.encode()
            connect = Connect(
                client_id=client_id, version=version, keep_alive_s=30, username=url.username, password=password
            )
            connection = ClientConnection(connect, packet_bytes_max=_ANSWER_BYTES_MAX)
            writer.write(connection.greeting)
            answer, reason = await _read_answer(reader, connection)
            took_ms = (loop.time() - began_s) * 1000
            if answer is MqttAnswer.ACCEPTED:
                if event is not None:
                    writer.write(encode(Publish(topic=event[0], payload=event[1], qos=1, packet_id=1), version))
                    await reader.read(_ANSWER_BYTES_MAX)
                writer.write(encode(Disconnect(), version))
                await writer.drain()
            return MqttReach(url=url, answer=answer, reason=reason, took_ms=took_ms)
    except ProxyError as error:
        return MqttReach(url=url, answer=MqttAnswer.UNREACHABLE, reason=str(error), remedy=error.hint)
    except TimeoutError:
        silent = MqttAnswer.UNREACHABLE if writer is None else MqttAnswer.SILENT
        return MqttReach(url=url, answer=silent, reason=f"no answer in {timeout_s:.0f} s")
    except ssl.SSLError as error:
        return MqttReach(url=url, answer=MqttAnswer.NO_TLS, reason=tls_failure(error), fault=tls_fault(error))
    except OSError as error:
        kind = MqttAnswer.UNREACHABLE if writer is None else MqttAnswer.CLOSED
        return MqttReach(url=url, answer=kind, reason=_reason(error))
    finally:
        if writer is not None:
            writer.close()
            with contextlib.suppress(OSError):
                await writer.wait_closed()


def check_mqtt(url: MqttUrl, tls: ClientTls | None, *, name: str, proxy: ProxyUrl | None = None) -> Finding:
    """Connect to an MQTT server. If that fails, find out whether TLS, its inspection or DNS is the cause."""
    reach = asyncio.run(measure_mqtt(url, tls, proxy=proxy))
    # Only a certificate with a role shows that Tidegate has made the CA. Other CAs can't be told from an inspector's.
    if reach.fault is TlsFault.UNKNOWN_CA and isinstance(tls, TlsIdentity) and read_certificate(tls.certificate).role:
        try:
            check_not_inspected(url.address, proxy)
        except UnreachableError as error:
            return failed(f"{name} {url.address}", str(error), error.hint, EXIT_REFUSED)
    if reach.answer is MqttAnswer.CLOSED and url.is_tls:
        found = (
            "the server closed the connection after the TLS handshake: the certificate may be revoked, or this"
            " may be a core node's port"
        )
        return failed(
            f"{name} {url.address}",
            found,
            "check that this is a bridge's port, and read the bridge's log; `tidegate site list` shows who is revoked",
        )
    if proxy is not None:  # the probes below would connect directly
        finding = judge_mqtt(reach, name=name)
        return finding if reach.remedy else replace(finding, found=f"{finding.found}, through {proxy}")
    if (
        reach.answer in (MqttAnswer.STRANGE, MqttAnswer.CLOSED)
        and not url.is_tls
        and asyncio.run(speaks_tls(url.address))
    ):
        reach = MqttReach(url=url, answer=MqttAnswer.NO_TLS, reason="it speaks TLS", fault=TlsFault.ONE_SIDED)
    elif (
        reach.answer is MqttAnswer.UNREACHABLE
        and url.is_tls
        and asyncio.run(speaks_tls(url.address, TIMEOUT_S)) is False
    ):
        reach = MqttReach(url=url, answer=MqttAnswer.NO_TLS, reason="it does not speak TLS", fault=TlsFault.ONE_SIDED)
    elif reach.answer is MqttAnswer.UNREACHABLE:
        try:
            hosts = {str(one[4][0]) for one in socket.getaddrinfo(url.address.host, None)} - {url.address.host}
        except OSError, UnicodeError:
            found = f"can't be reached: the name {url.address.host} has no address"
            return failed(f"{name} {url.address}", found, "check the spelling, and that DNS works", EXIT_UNREACHABLE)
        if hosts:
            reach = replace(reach, reason=f"{reach.reason}; its name resolves to {', '.join(sorted(hosts))}")
    return judge_mqtt(reach, name=name)


def _reason(error: OSError) -> str:
    """Return the kernel's reason, which asyncio replaces with a generic `Connect call failed`."""
    return os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or str(error)


async def _read_answer(reader: asyncio.StreamReader, connection: ClientConnection) -> tuple[MqttAnswer, str]:
    read = b""
    while data := await reader.read(_ANSWER_BYTES_MAX):
        read += data
        try:
            packet = next(connection.receive(data), None)
        except MqttError:
            return MqttAnswer.STRANGE, f"it answers {read[:24]!r}"
        if isinstance(packet, Connack):
            code = packet.reason_code
            if code == ConnectReturnCode.ACCEPTED:
                return MqttAnswer.ACCEPTED, ""
            return MqttAnswer.REFUSED, code.name.lower().replace("_", " ")
    return MqttAnswer.CLOSED, "it closes the connection without an answer"


def judge_mqtt(reach: MqttReach, *, name: str) -> Finding:
    """Report whether an edge or a bridge could connect. `name` is the setting that holds the address."""
    check = f"{name} {reach.url.address}"
    match reach.answer:
        case MqttAnswer.ACCEPTED:
            return ok(check, f"accepts MQTT in {reach.took_ms:.0f} ms")
        case MqttAnswer.REFUSED:
            return failed(check, f"refuses: {reach.reason}", "see the log of the bridge or broker there", EXIT_REFUSED)
        case MqttAnswer.NO_TLS:
            other = f"{'mqtt' if reach.url.is_tls else 'mqtts'}://{reach.url.address}"
            remedy = f'{name} = "{other}"' if reach.fault is TlsFault.ONE_SIDED else tls_remedy(reach.fault)
            return failed(check, reach.reason, remedy or "see its log", EXIT_REFUSED)
        case MqttAnswer.STRANGE | MqttAnswer.CLOSED:
            return failed(check, f"does not speak MQTT: {reach.reason}", f"check the port in {name}", EXIT_REFUSED)
        case MqttAnswer.SILENT:
            return failed(
                check,
                f"accepts the TCP connection, but does not answer CONNECT ({reach.reason})",
                "check that this is the right port",
                EXIT_UNREACHABLE,
            )
        case MqttAnswer.UNREACHABLE:
            return failed(
                check,
                f"can't be reached: {reach.reason}",
                reach.remedy or f"is it running? tidegate bridge --listen {reach.url.address} --core HOST:PORT",
                EXIT_UNREACHABLE,
            )
