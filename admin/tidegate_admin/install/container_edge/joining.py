"""Uses a container's token, and keeps trying for as long as that may help."""

import os
import time
from collections.abc import Callable

from tidegate_admin.install.container_edge.given_token import SITE_VARIABLE, GivenToken, given_token
from tidegate_admin.install.container_edge.volume import ContainerEdge
from tidegate_admin.install.device_addresses import where_devices_connect
from tidegate_admin.install.edge import join_site, site_of
from tidegate_admin.install.first_boot import JoinRetries
from tidegate_admin.install.token_file import parse_token_file
from tidegate_admin.notices import Notice
from tidegate_admin.trust.enrolment import has_used, site_settings
from tidegate_runtime.enrolment.errors import NameRefusedError, TokenTakenError, TokenUnusableError
from tidegate_runtime.enrolment.tokens import SiteToken
from tidegate_runtime.tls.identity import read_certificate
from tidegate_wire.errors import RefusedError, TidegateError


def join_container(edge: ContainerEdge, notify: Callable[[Notice], None]) -> bool:
    """Return whether the edge's certificate or settings have changed. A token file is read again for each attempt.

    Raises:
        TidegateError, OSError: the container has to be started with another token, volume or setting.
    """
    retries, tls = JoinRetries("this edge has not joined with its token yet"), edge.state / "tls"
    while offered := given_token():
        token, given = parse_token_file(*offered)
        site = edge.site_for(token, given)
        if os.access(edge.config, os.F_OK) and site_of(edge) and not _is_new(edge, token):
            return _apply_settings(edge, offered, given)
        edge.check_durable(text := edge.settings_with({**given, **site_settings(token, tls), "id": site}, {}))
        try:
            site = join_site(edge, token, given, notify=notify)
        except (TidegateError, OSError) as error:
            if isinstance(error, TidegateError):
                error.hint = _hint(error, site, has_proxy=bool(dict(edge.parse(text))["proxy"]))
            if isinstance(error, TokenUnusableError):
                raise
            if news := retries.news(error):
                notify(Notice("warning", news))
            time.sleep(retries.pause_s(error))
            continue
        offered.note_applied(edge.root)
        for line in (f"{site} has joined; its settings are in {edge.config}", *where_devices_connect(edge)):
            notify(Notice("note", line))
        return True
    return False


def _is_new(edge: ContainerEdge, token: str) -> bool:
    """Whether a token gives a joined site a new certificate. A certificate starts when its token was made."""
    parsed, tls = SiteToken.parse(token), edge.state / "tls"
    if parsed.secret or has_used(token, tls):
        return False
    if parsed.statement.starts_s < read_certificate(tls / "site.crt").starts.timestamp():
        raise RefusedError("the token is older than the one that the site has joined with", hint="remove it")
    return True


def _apply_settings(edge: ContainerEdge, offered: GivenToken, given: dict[str, str]) -> bool:
    text = edge.settings_with(given, {})
    if is_changed := text != edge.settings_with({}, {}):
        edge.install(text)
    offered.note_applied(edge.root)
    return is_changed


def _hint(error: TidegateError, site: str, *, has_proxy: bool) -> str:
    if isinstance(error, TokenTakenError):
        return (
            f"mount the volume with which {site} has joined; if that is lost, use the token that "
            f"`tidegate site replace {site}` prints, which also revokes the other machine"
        )
    if isinstance(error, NameRefusedError):
        return f"change {SITE_VARIABLE}; to replace an existing site, use the token that `tidegate site replace` prints"
    if not (has_proxy or isinstance(error, RefusedError)) and any(map(os.environ.get, ("HTTPS_PROXY", "https_proxy"))):
        return "the edge ignores HTTPS_PROXY; if it needs that proxy, set TIDEGATE_EDGE_PROXY"
    return error.hint
