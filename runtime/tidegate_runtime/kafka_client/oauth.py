"""Fetches and caches OAUTHBEARER tokens with a client id and secret (RFC 6749, 4.4; KIP-768)."""

import asyncio
import json
import re
import ssl
from base64 import b64encode
from typing import Any, Final
from urllib.parse import urlencode
lazy from http.client import HTTPException
lazy from urllib import request as http
lazy from urllib.error import URLError

import structlog

from tidegate_runtime.kafka_client.conversation import CoreUnreachable, LoginRefused
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.identity import TlsTrust
from tidegate_wire.errors import TidegateError

TIMEOUT_S: Final = 10.0
ANSWER_BYTES_MAX: Final = 256 * 1024

FRESH_SHARE: Final = 0.5
"""A token is refreshed after this share of its lifetime. The rest is a reserve for token server outages."""

_CREDENTIALS_REJECTED: Final = (400, 401, 403)

_accepted: dict[tuple[str, str], tuple[str, str]] = {}
"""The credentials that last got a token, by token URL and client id."""

_log = structlog.get_logger()


class Tokens:
    """The token of one client, shared by its connections; for one event loop."""

    def __init__(self, login: Login) -> None:
        self._login = login
        self._token = ""
        self._stale_at = self._ends_at = 0.0
        self._fetching = asyncio.Lock()

    async def current(self) -> str:
        """A token that is still valid.

        Raises:
            CoreUnreachable: the token server does not answer.
            LoginRefused: it refuses to issue a token.
            ConfigError: the secret can't be read.
        """
        clock_s = asyncio.get_running_loop().time
        async with self._fetching:
            asked_at = clock_s()
            if asked_at >= self._stale_at:
                try:
                    self._token, life_s = await asyncio.to_thread(_fetch, self._login)
                except TidegateError as error:
                    if clock_s() >= self._ends_at:
                        raise
                    _log.warning("token_not_renewed", reason=str(error), valid_s=round(self._ends_at - clock_s()))
                else:
                    self._stale_at, self._ends_at = asked_at + life_s * FRESH_SHARE, asked_at + life_s
            return self._token

    def forget(self) -> None:
        """Discard the token, because the cluster rejected it."""
        self._stale_at = self._ends_at = 0.0


def _fetch(login: Login) -> tuple[str, float]:
    """Fetch a token and its lifetime in seconds. An unstated lifetime is 0, so that each session gets a new token."""
    status, answer = _request_token(login)
    token, life_s = answer.get("access_token"), str(answer.get("expires_in"))
    if status == 200 and isinstance(token, str) and re.fullmatch(r"[!-~]+", token):
        return token, float(life_s) if re.fullmatch(r"[0-9]{1,9}(\.[0-9]+)?", life_s) else 0.0
    said = f"HTTP {status} {str(answer.get('error', ''))[:100]}".strip()
    if _is_unavailable(status):
        raise CoreUnreachable(f"{login.token_url} can't issue a token at the moment: {said}")
    raise LoginRefused(
        f"{login.token_url} issued no token for {login.username} ({said}): check the URL, the client id, its secret "
        "and oauth_scope"
    )


def accepted_credentials(login: Login) -> tuple[str, str]:
    """Return client id and secret for librdkafka, which fetches its own tokens and sends both as it gets them.

    They have the form that the token server last accepted, or else the standard's. Call `probe_credentials` first.

    Raises:
        ConfigError: the secret can't be read.
    """
    return _likeliest_first(login)[0]


def probe_credentials(login: Login) -> bool:
    """Ask the token server which form of the credentials it accepts, unless that is known. This call blocks.

    Returns:
        False if the token server is unavailable. The login itself reports that, and rejected credentials too.

    Raises:
        ConfigError: the secret can't be read.
    """
    forms = login.client_credentials() if login.token_url else []
    if len(forms) < 2 or _accepted.get((login.token_url, login.username)) in forms:
        return True
    try:
        return not _is_unavailable(_request_token(login)[0])
    except CoreUnreachable:
        return False


def _likeliest_first(login: Login) -> list[tuple[str, str]]:
    accepted = _accepted.get((login.token_url, login.username))
    return sorted(login.client_credentials(), key=lambda form: form != accepted)


def _is_unavailable(status: int) -> bool:
    return status == 429 or status >= 500


def _request_token(login: Login) -> tuple[int, dict[str, Any]]:
    """Try each form of the credentials, and return the status and body of the last answer.

    RFC 6749 has servers decode client id and secret, but many compare them as they arrive.
    """
    for credentials in _likeliest_first(login):
        status, answer = _post(login, *credentials)
        if status == 200:
            _accepted[login.token_url, login.username] = credentials
        if status not in _CREDENTIALS_REJECTED:
            break
    return status, answer


def _post(login: Login, client_id: str, secret: str) -> tuple[int, dict[str, Any]]:
    form = {"grant_type": "client_credentials"} | ({"scope": login.scope} if login.scope else {})
    basic = b64encode(f"{client_id}:{secret}".encode()).decode()
    headers = {"Authorization": f"Basic {basic}", "Accept": "application/json"}
    # Not urllib's default context: it rejects many private CAs that curl and Java accept.
    context = TlsTrust().client_context() if login.token_url.startswith("https:") else None
    opener = http.OpenerDirector()  # follows no redirects, so the secret goes only to the configured URL
    for handler in (http.ProxyHandler(), http.HTTPHandler(), http.HTTPSHandler(context=context)):
        opener.add_handler(handler)
    try:
        with opener.open(http.Request(login.token_url, urlencode(form).encode(), headers), timeout=TIMEOUT_S) as answer:
            status, body = answer.status, answer.read(ANSWER_BYTES_MAX)
    except (OSError, HTTPException, ValueError) as error:
        reason = error.reason if isinstance(error, URLError) else error
        if isinstance(reason, ssl.SSLCertVerificationError):
            raise CoreUnreachable(
                f"the certificate of the token server {login.token_url} is not accepted: {reason.verify_message}",
                hint="if a private CA signed it, set SSL_CERT_FILE to a file with that CA's certificate",
            ) from error
        raise CoreUnreachable(f"the token server {login.token_url} can't be reached: {reason}") from error
    try:
        fields = json.loads(body)
    except ValueError, RecursionError:
        fields = None
    return status, fields if isinstance(fields, dict) else {}
