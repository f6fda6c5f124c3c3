"""Finds out why a message was not confirmed, and words that without any part of the URL.

Apprise returns only whether it has succeeded, and its log lines quote URLs. But it logs while it handles the exception.
So this module takes over that log and urllib3's, and passes none of their text on. Apprise has no hook for HTTP
answers, so this module also wraps `requests.Session.send`. It wraps urllib3's `putrequest` too, which comes after the
last library that would rewrite a URL. The wrappers do nothing outside of `observed`.
"""

import http.client
import logging
import os
import re
import smtplib
import socket
import ssl
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import apprise
import requests
from urllib3.connection import HTTPConnection

from tidegate_alarms.delivery.answers import about_wait, asked_wait_s, denial
from tidegate_alarms.delivery.pacing import Failure, Fault
from tidegate_alarms.delivery.redirects import Hop, doubt
from tidegate_alarms.delivery.request_targets import restored

_HTTP_FAULTS: Final = {
    **dict.fromkeys((400, 406, 413, 414, 415, 422, 431), Fault.REFUSED),
    **dict.fromkeys((301, 302, 303, 307, 308, 401, 404, 405, 407, 410, 429, 502, 503), Fault.DOWN),
}
_UNKNOWN_CA: Final = (2, 7, 18, 19, 20, 21)
"""The codes of OpenSSL for a certificate that another trust store may accept."""
_BODY_BYTES_MAX: Final = 4096
_REPLY_CHARS_MAX: Final = 200
_NO_RECIPIENT: Final = re.compile(r"\bnot? .*\b(to notify|recipients|targets)\b", re.IGNORECASE)
_REPORT: Final = "To report this as a bug, see `tidegate manual SECURITY`."


class _PauseError(requests.RequestException):
    """Ends Apprise's call. It would otherwise retry too early, or wait without a limit and without reporting it."""


@dataclass
class Evidence:
    """What Apprise has met during one call."""

    target: str = ""
    """The path and query for the call's first request, as the operator wrote them. They may hold secrets."""
    warnings: list[str] = field(default_factory=list)
    """They may hold secrets."""
    error: BaseException | None = None
    """The last exception, also if Apprise has handled it."""
    http_status: int = 0
    wait_s: int = 0
    is_paused: bool = False
    """Whether the call may send no further request."""
    objection: Failure | None = None
    """Why the last answer is no confirmation, although its status is one."""

    def note(self, request: requests.PreparedRequest, response: requests.Response, body: bytes) -> None:
        """Take an HTTP answer. After a redirect, it is the last one."""
        self.http_status, self.error, self.objection = response.status_code, None, None
        self.wait_s = asked_wait_s(self.http_status, response.headers.get, body, time.time())
        # Apprise retries a GET itself. If one fails, it may draw a wrong conclusion: that a Matrix room is unencrypted.
        self.is_paused = self.wait_s > 0 and request.method != "GET"
        if not response.ok:
            return
        hops = [Hop(one.request.method or "", one.url, one.status_code) for one in (*response.history, response)]
        if words := denial(body):
            self.objection = Failure(Fault.UNCLEAR, f"It answered with HTTP status {self.http_status}, but {words}.")
        elif words := doubt(hops, response.headers.get("Content-Type", ""), body):
            self.objection = Failure(Fault.DOWN, f"{words} Correct the URL.")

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
        if isinstance(cause, requests.TooManyRedirects):
            return Failure(Fault.DOWN, "Its redirects do not end. Correct the URL.")
        if isinstance(cause, OSError) and not isinstance(cause, _PauseError):
            return _connection_failure(cause)
        if self.objection:
            return self.objection
        if status := self.http_status:
            answer = f"{status} {http.client.responses.get(status, '')}".strip()
            doubt = ", but did not confirm the message" if status < http.client.MULTIPLE_CHOICES else ""
            reason = f"It answered with HTTP status {answer}{doubt}.{about_wait(self.wait_s)}"
            return Failure(_HTTP_FAULTS.get(status, Fault.UNCLEAR), reason, wait_s=self.wait_s)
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


def _connection_failure(error: OSError) -> Failure:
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


def call_trusting(stores: list[Any], send: Callable[[Any], bool], target: str) -> Evidence | None:
    """Make a call, and return None if it was confirmed. The library requests takes one trust store at a time.

    The next of `stores` is tried if a certificate's CA is unknown, and the one that has worked comes first afterwards.
    """
    for _ in range(len(stores)):
        with observed(target) as evidence:
            if send(stores[0]) and not evidence.objection:
                return None
        cause = evidence.cause
        if not (isinstance(cause, ssl.SSLCertVerificationError) and cause.verify_code in _UNKNOWN_CA):
            break
        stores.append(stores.pop(0))
    return evidence


def machine_trust_stores() -> list[str]:
    """Return the file and the folder of the CAs that this machine trusts, if they exist."""
    paths = ssl.get_default_verify_paths()
    return list(filter(None, [paths.cafile, paths.capath]))


_current: Final[ContextVar[Evidence | None]] = ContextVar("evidence", default=None)


@contextmanager
def observed(target: str = "") -> Iterator[Evidence]:
    """Collect the evidence of this thread's calls. An exception becomes evidence, because it can quote the URL."""
    token = _current.set(evidence := Evidence(target))
    try:
        yield evidence
    except Exception as error:
        evidence.error = error
    finally:
        _current.reset(token)


class _Collector(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if (evidence := _current.get()) is None or record.name.startswith("urllib3"):
            return
        evidence.error = sys.exception() or evidence.error
        if record.levelno >= logging.WARNING:
            evidence.warnings.append(record.getMessage())


def _observed_send(session: requests.Session, request: requests.PreparedRequest, **options: Any) -> requests.Response:
    if (evidence := _current.get()) is None:
        return _send(session, request, **options)
    if not evidence.is_paused:
        response = _send(session, request, **options)
        evidence.note(request, response, _body(response, options))
    if evidence.is_paused:
        raise _PauseError
    return response


def _body(response: requests.Response, options: dict[str, Any]) -> bytes:
    """Of a streamed answer, only the start is read, and only by the outer call, which has followed the redirects."""
    if not options.get("stream"):
        return response.content
    return next(response.iter_content(_BODY_BYTES_MAX), b"") if options.get("allow_redirects") else b""


def _put_written_request(connection: HTTPConnection, method: str, url: str, *more: Any, **options: Any) -> None:
    if (evidence := _current.get()) and evidence.target:
        url, evidence.target = restored(url, evidence.target), ""
    _put_request(connection, method, url, *more, **options)


_put_request: Final = HTTPConnection.putrequest
HTTPConnection.putrequest = _put_written_request  # type: ignore[method-assign,assignment]
_send: Final = requests.Session.send
requests.Session.send = _observed_send  # type: ignore[method-assign,assignment]
for _logger in map(logging.getLogger, ("apprise", "urllib3")):
    _logger.propagate = False
    _logger.setLevel(logging.DEBUG)
    _logger.addHandler(_Collector())
