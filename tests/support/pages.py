"""Reads a page from a server that a test has started."""

from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener


def get(request, timeout_s=30):
    """Return the body for a URL or a `Request`. An `HTTPError` holds a connection, so it is closed first."""
    try:
        with build_opener(ProxyHandler({})).open(request, timeout=timeout_s) as response:
            return response.read().decode()
    except HTTPError as error:
        error.close()
        raise
