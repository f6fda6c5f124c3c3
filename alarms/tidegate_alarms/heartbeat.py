"""Calls the URL of an outside monitor, which raises its own alarm when the calls stop."""

import asyncio
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from typing import Final
from urllib.parse import unquote, unquote_to_bytes, urlsplit

import requests
import structlog

from tidegate.errors import UnreachableError
from tidegate_alarms.delivery.answers import WAIT_S_MAX
from tidegate_alarms.delivery.diagnosis import call_trusting, machine_trust_stores
from tidegate_alarms.delivery.request_targets import target_of

TIMEOUT_S: Final = 10.0
RETRY_S: Final = 15.0
"""Healthchecks.io records five calls a minute, and Sentry six."""
_POST: Final = "post+"
_CHECK_S: Final = 0.5

_log = structlog.get_logger()


class Heartbeat:
    """One URL, which no error quotes. Raises `ValueError` if it can't be used.

    With `post+` before the URL, the call is a POST, and a password without a user name is a bearer token.
    """

    name = "the heartbeat URL"

    def __init__(self, url: str) -> None:
        self._method, url = "POST" if url.startswith(_POST) else "GET", url.removeprefix(_POST)
        if not _is_http(url):
            raise ValueError("this is not a URL such as https://HOST/PATH; percent-encode its special characters")
        self.failure = ""
        """Why the last call has failed."""
        self._wait_s = 0
        parts = urlsplit(url)
        self._url = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
        self._headers = {"User-Agent": "Tidegate"}
        if self._method == "POST" and parts.password and not parts.username:
            self._headers["Authorization"] = f"Bearer {unquote(parts.password)}"
        elif parts.username is not None:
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
            await asyncio.sleep(max(min(interval_s, RETRY_S), self._wait_s) if self.failure else interval_s)

    def call(self) -> None:
        """Send one request. It blocks, and raises `UnreachableError` unless the monitor confirms it."""
        evidence = call_trusting(machine_trust_stores() or [True], self._request, target_of(self._url))
        self._wait_s = min(evidence.wait_s, WAIT_S_MAX) if evidence else 0
        if evidence:
            raise UnreachableError(evidence.failure([]).reason)

    def _request(self, store: str | bool) -> bool:
        with requests.request(
            self._method, self._url, headers=self._headers, timeout=TIMEOUT_S, verify=store, stream=True
        ) as answer:
            return answer.status_code // 100 == 2


def _is_http(url: str) -> bool:
    with suppress(ValueError):  # its text can quote the URL
        parts = urlsplit(url)
        has_address = bool((parts.hostname or "").encode("idna")) and parts.port != 0
        return parts.scheme in ("http", "https") and has_address and all("!" <= one <= "~" for one in url)
    return False
