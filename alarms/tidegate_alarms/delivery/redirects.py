"""Decides whether a request that was redirected has reached its receiver. No I/O.

A status of success after a redirect proves little. A proxy that wants a login redirects to a page, which answers with
200. A server that has moved redirects with 301 or 302, and the client then repeats the POST as a GET, without the
message. But a receiver such as Google Apps Script also answers with 302, after it has taken the message, and serves its
result at the new address. Only the last of these is a delivery. A message that is sent twice does less harm than one
that is lost, so every doubt counts as a failure.
"""

import re
from collections.abc import Sequence
from http import HTTPStatus
from itertools import pairwise
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

_LOGIN: Final = re.compile(r"log[-_]?[io]n|sign[-_]?[io]n|(?<![a-z])(?:o?auth|sso|saml|oidc)", re.IGNORECASE)
_MARKUP: Final = re.compile(rb"<(?:!doctype html|html|head|body|form|input|meta|script)\b", re.IGNORECASE)


class Hop(NamedTuple):
    """One request of a chain of redirects, and the status of its answer."""

    method: str
    url: str
    status: int


def doubt(hops: Sequence[Hop], content_type: str, body: bytes) -> str:
    """Return why the last answer does not confirm the first request, or the empty text. No URL is quoted."""
    first, *later = hops
    if not later:
        return ""
    is_dropped = later[-1].method != first.method
    # Many frameworks call any plain answer HTML, so the type counts only if the answer is not to the message itself.
    is_page = _MARKUP.search(body) or (is_dropped and "html" in content_type.lower())
    if is_page or any(_is_login(one.url, first.url) for one in later):
        return "It redirected to a login or another web page."
    if any(one.method != then.method and _has_moved(one, then.url) for one, then in pairwise(hops)):
        return "It redirected to another address, which drops the message."
    return ""


def _is_login(url: str, asked_url: str) -> bool:
    """Whether an address is named like a login, or carries the path to return to after one."""
    given, asked = urlsplit(url), urlsplit(asked_url)
    names, asked_names = (set(_LOGIN.findall(f"{one.hostname}{one.path}".lower())) for one in (given, asked))
    path = unquote(asked.path).rstrip("/")
    return bool(names - asked_names) or (path != "" and path in unquote(given.query) and given.query != asked.query)


def _has_moved(hop: Hop, url: str) -> bool:
    """Whether a redirect names the same resource elsewhere, such as with HTTPS or a final slash, and not a result."""
    old, new = urlsplit(hop.url), urlsplit(url)
    old_path, new_path = old.path.rstrip("/"), new.path.rstrip("/")
    is_same_path = new_path.endswith(old_path) if old_path else not new_path
    return hop.status == HTTPStatus.MOVED_PERMANENTLY or (is_same_path and new.query in ("", old.query))
