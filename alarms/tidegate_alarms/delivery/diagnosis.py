"""Finds out why a message was not confirmed, and words that without any part of the URL.

Apprise returns only whether it has succeeded, and its log lines quote URLs. But it logs while it handles the exception,
and urllib3 logs each HTTP status. So this module takes both logs over, and passes none of their text on.
"""

from __future__ import annotations

import http.client
import logging
import os
import re
import smtplib
import socket
import ssl
import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import apprise

from tidegate_alarms.delivery.pacing import Failure, Fault

_RESPONSE: Final = re.compile(r'" (\d{3}) \S+$')
_HTTP_FAULTS: Final = {
    **dict.fromkeys((400, 406, 413, 414, 415, 422, 431), Fault.REFUSED),
    **dict.fromkeys((301, 302, 303, 307, 308, 401, 404, 405, 407, 410, 429, 502, 503), Fault.DOWN),
}
_REPLY_CHARS_MAX: Final = 200
_NO_RECIPIENT: Final = re.compile(r"\bnot? .*\b(to notify|recipients|targets)\b", re.IGNORECASE)
_REPORT: Final = "To report this as a bug, see `tidegate manual SECURITY`."


@dataclass
class Evidence:
    """What Apprise has met during one call."""

    warnings: list[str] = field(default_factory=list)
    """They may hold secrets."""
    error: BaseException | None = None
    """The last exception, also if Apprise has handled it."""
    http_status: int = 0

    @property
    def cause(self) -> BaseException | None:
        """The innermost error of the network or of the mail server."""
        error = found = self.error
        while error is not None:
            found = error if isinstance(error, OSError) else found
            error = error.__cause__ or error.__context__
        return found

    def failure(self, secrets: Iterable[str | None]) -> Failure:
        """Word the cause. A mail server's reply is quoted without the secrets."""
        cause = self.cause
        if isinstance(cause, smtplib.SMTPRecipientsRefused):
            cause = smtplib.SMTPResponseException(*next(iter(cause.recipients.values())))
        if isinstance(cause, smtplib.SMTPResponseException):
            return _of_reply(cause, secrets)
        if isinstance(cause, OSError):
            return connection_failure(cause)
        if status := self.http_status:
            answer = f"{status} {http.client.responses.get(status, '')}".strip()
            doubt = ", but did not confirm the message" if status < http.client.MULTIPLE_CHOICES else ""
            return Failure(_HTTP_FAULTS.get(status, Fault.UNCLEAR), f"It answered with HTTP status {answer}{doubt}.")
        if cause:
            return Failure(Fault.UNCLEAR, f"The message was not sent. {unexpected(cause)}")
        if any(map(_NO_RECIPIENT.search, self.warnings)):
            return Failure(Fault.UNCLEAR, "Apprise found no recipient for the message. Check the URL's recipients.")
        why = "Its reason is not shown, because it may quote a secret" if self.warnings else "It gave no reason"
        return Failure(Fault.UNCLEAR, f"Apprise {apprise.__version__} did not send the message. {why}. {_REPORT}")


def unexpected(error: BaseException) -> str:
    """Word an exception by its type and its place in the code. Its text can quote the URL."""
    frames = traceback.extract_tb(error.__traceback__)
    place = f" at {'/'.join(Path(frames[-1].filename).parts[-2:])}:{frames[-1].lineno}" if frames else ""
    return f"An internal error occurred: {type(error).__name__}{place}, with Apprise {apprise.__version__}. {_REPORT}"


def _of_reply(error: smtplib.SMTPResponseException, secrets: Iterable[str | None]) -> Failure:
    code, reply = error.smtp_code, error.smtp_error
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else reply
    for secret in filter(None, secrets):
        text = text.replace(secret, "***")
    text = "".join(one if one.isprintable() else " " for one in text)
    is_refused = code == 552 or (isinstance(error, smtplib.SMTPDataError) and code >= 500)
    reason = f"The mail server replied: {code} {text[:_REPLY_CHARS_MAX].rstrip('.')}."
    return Failure(Fault.REFUSED if is_refused else Fault.DOWN, reason)


def connection_failure(error: OSError) -> Failure:
    """Word an error of the network."""
    fault = Fault.DOWN
    match error:
        case socket.gaierror():
            reason = f"The DNS lookup of its host name failed: {error.strerror}."
        case ssl.SSLCertVerificationError():
            problem = error.verify_message.partition(",")[0]  # the rest quotes the host
            reason = f"Its TLS certificate is not trusted: {problem}. Correct it, or add its CA to this machine's."
        case ssl.SSLError():
            reason = f"The TLS handshake failed ({error.reason}). Check that this port uses TLS."
        case smtplib.SMTPNotSupportedError():
            reason = f"The mail server lacks a feature: {error}"
        case TimeoutError():
            fault, reason = Fault.UNCLEAR, "It timed out without an answer."
        case ConnectionResetError() | BrokenPipeError() | smtplib.SMTPServerDisconnected():
            fault, reason = Fault.UNCLEAR, "It closed the connection without an answer."
        case _:
            reason = f"The connection failed: {os.strerror(error.errno) if error.errno else type(error).__name__}."
    return Failure(fault, reason)


_current: Final[ContextVar[Evidence | None]] = ContextVar("evidence", default=None)


@contextmanager
def observed() -> Iterator[Evidence]:
    """Collect the evidence of this thread's calls. An exception becomes evidence, because it can quote the URL."""
    token = _current.set(evidence := Evidence())
    try:
        yield evidence
    except Exception as error:
        evidence.error = error
    finally:
        _current.reset(token)


class _Collector(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if (evidence := _current.get()) is None:
            return
        if record.name.startswith("urllib3"):
            if response := _RESPONSE.search(record.getMessage()):
                evidence.http_status, evidence.error = int(response[1]), None
            return
        evidence.error = sys.exception() or evidence.error
        if record.levelno >= logging.WARNING:
            evidence.warnings.append(record.getMessage())


for _logger in map(logging.getLogger, ("apprise", "urllib3")):
    _logger.propagate = False
    _logger.setLevel(logging.DEBUG)
    _logger.addHandler(_Collector())
