"""Decides which listeners admit clients without a login, and remembers those that were open before an upgrade.

A listener beyond loopback needs a login. While it has no account to log in with, it refuses every client, unless
`allow_anonymous` is set. Up to 0.6.0 it admitted every client instead, and devices depend on that. So the first start
after an upgrade records the access rules of the listeners that were open. Those stay open until they get a password
or `allow_anonymous`, and never open again.

The record is a file beside the event log, so a salvage does not lose it. An earlier version may have run since it was
written, with other listeners. The event log shows that, and the record is then made anew (ADR 0098).
"""

import json
from collections.abc import Set
from contextlib import suppress
from typing import Final

import structlog

from tidegate_broker.access import Client, Login
from tidegate_edge.event_log.recovery.backup import KEPT_OPEN_NAME
from tidegate_edge.event_log.recovery.duplicates import PossibleDuplicates
from tidegate_edge.former_defaults import ran_open_by_default
from tidegate_edge.listener_settings import ListenerSettings
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.address import Address
from tidegate_runtime.files import replace_file
from tidegate_runtime.hints import as_root
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode

_FILE_BYTES_MAX: Final = 262_144

log = structlog.get_logger()


def lacks_login(settings: EdgeSettings, listener: ListenerSettings, *, has_central_passwords: bool) -> bool:
    """Whether nothing says who may connect to a listener: no certificate, no password, and no `allow_anonymous`."""
    own = listener if listener.own_rules else settings
    has_passwords = own.password_file is not None or (has_central_passwords and not listener.own_rules)
    return not (listener.require_certificate or has_passwords or own.allow_anonymous)


def how_to_admit(settings: EdgeSettings, listener: ListenerSettings) -> str:
    """Return what the operator does so that devices without an account can connect to a listener."""
    if listener.own_rules:
        return f"give the listener {listener.listen} a password_file, or set its allow_anonymous = true to admit anyone"
    add = f"run `tidegate device add {settings.id}/NAME` on the server, or set password_file"
    if not settings.central_accounts:
        add = "run `tidegate device password-file`, and set password_file"
    anyone = f"run `{as_root('tidegate edge install')} --set allow_anonymous=true`"
    return f"{add}; to admit anyone, {anyone if settings.join else 'set allow_anonymous = true'}"


class OpenListeners:
    """Sorts the listeners beyond loopback that lack a login into those that stay open and those that are closed."""

    def __init__(self, settings: EdgeSettings, *, has_central_passwords: bool) -> None:
        self._path = settings.data_dir / KEPT_OPEN_NAME
        self._stored = self._read()
        lacking = [
            one
            for one in settings.all_listeners.values()
            if lacks_login(settings, one, has_central_passwords=has_central_passwords)
        ]
        exposed = [one for one in lacking if not Address.parse(one.listen).is_loopback]
        self.is_upgrade = _is_upgrade(settings, has_record=self._stored is not None)
        """Whether a version that was open by default has run last. Call `save` before the event log is opened then."""
        before = {one.rules_name for one in exposed} if self.is_upgrade else self._stored or set()
        self._rules = before & {one.rules_name for one in lacking}
        self.kept_open = [one for one in exposed if one.rules_name in self._rules]
        self.closed = [one for one in exposed if one.rules_name not in self._rules]

    def save(self) -> None:
        """Write the record if it has changed. A disk that is full or has failed does not stop the edge."""
        if self._rules != self._stored:
            try:
                replace_file(self._path, encode_record(self._rules), mode=0o600)
            except OSError as error:
                if self._rules:
                    hint = "set allow_anonymous = true, or the next start may refuse devices that have no account"
                    log.warning("edge.open_listeners_not_saved", reason=str(error), hint=hint)
            else:
                self._stored = self._rules

    def _read(self) -> set[str] | None:
        """Return None without a file. A damaged file opens nothing."""
        try:
            with self._path.open("rb") as file:
                content = file.read(_FILE_BYTES_MAX)
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError:
            return set()
        with suppress(ValueError, TypeError, LookupError, RecursionError):
            return set(json.loads(content)["rules"])
        return set()


def encode_record(rules: Set[str]) -> bytes:
    """Return the content of the file that keeps the listeners with these access rules open."""
    return json.dumps({"rules": sorted(rules)}).encode()


def _is_upgrade(settings: EdgeSettings, *, has_record: bool) -> bool:
    """A log that is damaged, or was restored from a backup, does not show which version has run on this machine."""
    ran_open = ran_open_by_default(settings)
    if ran_open is None or PossibleDuplicates(settings.data_dir).is_rolled_back:
        return not has_record and ran_open is not False
    return ran_open


class Closed:
    """The `Access` of a listener that needs a login, while there is no account to log in with."""

    def __init__(self, remedy: str) -> None:
        self._reason = f"a listener beyond loopback needs a login, and this one has no account yet: {remedy}"

    async def admit(self, login: Login) -> Client:
        """See `Access`."""
        del login
        raise ProtocolViolationError(self._reason, ReasonCode.NOT_AUTHORIZED)

    def may_publish(self, client: Client, topic: str) -> bool:
        """See `Access`."""
        del client, topic
        return False

    may_hear = may_publish
