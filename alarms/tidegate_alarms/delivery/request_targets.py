"""Keeps a URL's path and query as the operator wrote them. No I/O.

Apprise, requests and urllib3 each parse a URL and build it again. On the way, they drop repeated and unknown
parameters, and change the percent-encoding. That breaks a signed URL, or sends a message to the wrong thread of a chat.
"""

import posixpath
import string
from collections.abc import Collection
from urllib.parse import quote, unquote, urlsplit


def target_of(url: str, options: Collection[str] = ()) -> str:
    """Return the path and query of a URL. Only what HTTP can't carry is encoded.

    `options` names the parameters that are not for the receiver. A single sign stands for all that start with it.
    """
    parts = urlsplit(url)
    kept = [one for one in parts.query.split("&") if not {_name(one).lower(), _name(one)[:1]} & set(options)]
    return quote(_joined(parts.path or "/", kept), safe=string.punctuation)


def restored(built: str, written: str) -> str:
    """Return the target to send in place of the one that the libraries have built.

    It keeps the parameters that a service has added. A service that calls another path, as ntfy's does, is left alone.
    """
    built_path, _, built_query = built.partition("?")
    path, _, query = written.partition("?")
    origin = "" if built.startswith("/") else "/".join(built_path.split("/")[:3])  # a proxy gets the whole URL
    if not _forms(built_path.removeprefix(origin)) & _forms(path):
        return built
    names = {_name(one) for one in query.split("&")}
    added = [one for one in built_query.split("&") if one and _name(one) not in names]
    return origin + _joined(path, [query, *added] if query else added)


def _forms(path: str) -> set[str]:
    """The libraries resolve dot segments before or after they decode a path, and may encode it several times."""
    return {posixpath.normpath(f"/{_decoded(one)}").strip("/") for one in (path, posixpath.normpath(f"/{path}"))}


def _decoded(text: str) -> str:
    while (plain := unquote(text)) != text:
        text = plain
    return text


def _name(parameter: str) -> str:
    return _decoded(parameter.partition("=")[0])


def _joined(path: str, parameters: list[str]) -> str:
    return f"{path}?{query}" if (query := "&".join(parameters)) else path
