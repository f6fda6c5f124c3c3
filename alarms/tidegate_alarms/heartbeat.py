"""Calls the URL of an outside monitor, which raises its own alarm when the calls stop."""

from __future__ import annotations

import asyncio
import ssl
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from typing import Final
from urllib.error import URLError
from urllib.parse import unquote_to_bytes, urlsplit
from urllib.request import HTTPHandler, HTTPSHandler, OpenerDirector, ProxyHandler, Request, UnknownHandler

import structlog

from tidegate.errors import UnreachableError
from tidegate_alarms.delivery.diagnosis import connection_failure

TIMEOUT_S: Final = 10.0
RETRY_S: Final = 10.0
_CHECK_S: Final = 0.5

_log = structlog.get_logger()


class Heartbeat:
    """One URL, which no error quotes. Raises `ValueError` if it can't be used."""

    name = "the heartbeat URL"

    def __init__(self, url: str) -> None:
        if not _is_http(url):
            raise ValueError("this is not a URL such as https://HOST/PATH; percent-encode its special characters")
        self.failure = ""
        """Why the last call has failed."""
        parts = urlsplit(url)
        self._url = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
        self._headers = {"User-Agent": "Tidegate"}
        if parts.username is not None:
            login = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            self._headers["Authorization"] = f"Basic {b64encode(login).decode()}"

    async def run(self, interval_s: float, is_well: Callable[[], bool]) -> None:
        """Call the URL at each interval while all is well, until cancelled."""
        while True:
            if not is_well():
                await asyncio.sleep(_CHECK_S)
                continue
            try:
                await asyncio.to_thread(self.call)
                self.failure = ""
            except UnreachableError as error:
                if self.failure != str(error):
                    _log.warning("heartbeat_failed", reason=str(error))
                self.failure = str(error)
            await asyncio.sleep(min(interval_s, RETRY_S) if self.failure else interval_s)

    def call(self) -> None:
        """Send one GET. It blocks, and raises `UnreachableError` unless the monitor confirms it."""
        opener = OpenerDirector()  # it follows no redirect, because a login page would count as success
        https = HTTPSHandler(context=ssl.create_default_context())
        for handler in (ProxyHandler(), HTTPHandler(), https, UnknownHandler()):
            opener.add_handler(handler)
        try:
            with opener.open(Request(self._url, headers=self._headers), timeout=TIMEOUT_S) as response:
                status = response.status
        except (OSError, HTTPException, ValueError) as error:
            raise UnreachableError(_cause(error.reason if isinstance(error, URLError) else error)) from None
        if status // 100 != 2:
            advice = " Use the URL that it redirects to." if status // 100 == 3 else ""
            raise UnreachableError(f"It answered with HTTP status {status}.{advice}")


def _is_http(url: str) -> bool:
    with suppress(ValueError):  # its text can quote the URL
        parts = urlsplit(url)
        has_address = bool((parts.hostname or "").encode("idna")) and parts.port != 0
        return parts.scheme in ("http", "https") and has_address and all("!" <= one <= "~" for one in url)
    return False


def _cause(error: object) -> str:
    return connection_failure(error).reason if isinstance(error, OSError) else "It gave no valid HTTP response."
