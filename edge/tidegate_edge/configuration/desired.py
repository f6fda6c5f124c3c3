"""Desired configuration at an edge: a document is validated, tried, and then kept or rejected.

    a document arrives --invalid--> rejected
          |
    the attempt is counted on disk, the agent is replaced --it fails, or the uplink does not hold--> rejected,
          |                                                                                and replaced again
    the document is written to disk: kept, answered

Settings on trial are in memory only, so after a crash the edge starts with the kept ones. The command stays open
during the trial, and each new agent passes it in again. That is how it gets its answer, or another attempt.

Kept settings can stop working later, for example when another program takes their port. The edge then starts without
them, so that it stays reachable for the document that corrects them.
"""

from __future__ import annotations

import asyncio
import difflib
import math
import time
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, get_args

import structlog
from pydantic import AliasChoices, TypeAdapter, ValidationError
from pydantic_core import ErrorDetails

from tidegate_edge.errors import EventLogDamaged, EventLogFailed, EventLogInUse, EventLogTooNew, WrongEdge
from tidegate_edge.former_defaults import FORMER_DEFAULTS
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.address import hide_password
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import RefusedError, TidegateError
from tidegate_wire.uplink.commands import Command
from tidegate_wire.uplink.desired_config import (
    DEVICES_HANDLER,
    SETTINGS_TOPICS,
    VERSION_MAX,
    DeviceResults,
    Document,
    as_text,
    check_device_name,
)
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json

if TYPE_CHECKING:
    from tidegate_edge.agent import Agent, Running

FILE_NAME: Final = "wanted-settings.json"
FORMAT: Final = 1

ATTEMPTS_MAX: Final = 3
"""One exit during a trial may be a power cut. This many suggest that the new settings are the cause."""
LOOK_INTERVAL_S: Final = 0.1
REASON_LENGTH_MAX: Final = 500
"""The longest reason. It is short because it is part of every status report."""
MISTAKES_SHOWN_MAX: Final = 5
FILE_BYTES_MAX: Final = 4 * 1024 * 1024
START_TIMEOUT_S_MIN: Final = 60.0
"""An agent on trial has `trial_s` to start, and at least this long."""
RETRY_DELAYS_S: Final = (10.0, 60.0, 600.0, 3_600.0)
"""The delays before each new attempt to start with kept settings that failed.

After the last attempt, the edge continues without them.
"""
INTERVAL_S_MIN: Final = 0.01
"""The shortest interval that may be set remotely.

A shorter timer would pass its trial, and then keep the CPU or the uplink busy.
"""
INTEGER_MAX: Final = 2**63 - 1
"""The largest that SQLite and status reports hold."""

_ADDRESSES: Final = frozenset({"listen", "tls_listen", "listen_ws", "listen_wss", "metrics_listen"})
_LOG_ERRORS: Final = (EventLogDamaged, EventLogFailed, EventLogInUse, EventLogTooNew, WrongEdge)

SITE_ONLY: Final = frozenset(
    {"id", "join", "commands", "listeners", "allow_anonymous", "tls_require_certificate", "use_username_as_clientid"}
    | {"trust_usernames", "client_id_prefix", "access_dialect", "central_accounts", "log_level", "log_format"}
    | {
        name
        for name, info in EdgeSettings.model_fields.items()
        if Path in (info.annotation, *get_args(info.annotation))
    }
)
"""The settings that can't be changed remotely: the edge's identity, its access rules, the settings of its process, and
all file names.
"""

TODAYS_NAMES: Final = {
    str(alias): name
    for name, info in EdgeSettings.model_fields.items()
    for alias in (info.validation_alias.choices if isinstance(info.validation_alias, AliasChoices) else [name])
}

log = structlog.get_logger()


def mistake_in(name: str, value: Any) -> str:
    """Return why this desired setting is invalid for any edge, or an empty string if it is valid."""
    if name in SITE_ONLY:
        return "can only be set at the site"
    if name not in TODAYS_NAMES:
        near = difflib.get_close_matches(name.replace("-", "_").lower(), EdgeSettings.model_fields, 1)
        return "is not an edge setting" + (f"; did you mean {near[0]}?" if near else "")
    try:
        EdgeSettings.model_validate({name: value})
    except ValidationError as error:
        if mistakes := _in_words(one for one in error.errors() if one["loc"][:1] == (name,)):
            return mistakes
    return _danger_in(TODAYS_NAMES[name], value)


def _danger_in(name: str, value: Any) -> str:
    """Return why a valid value could make the edge unreachable, with nobody at the site to correct it."""
    if "\\u0000" in as_text(value).replace("\\\\", ""):
        return "has a NUL character"
    annotation: Any = EdgeSettings.model_fields[name].annotation
    if value is None or not {int, float} & {annotation, *get_args(annotation)}:
        return ""
    number = TypeAdapter[Any](annotation).validate_python(value)  # it may be given as text
    if not abs(number) <= INTEGER_MAX:
        return f"should be at most {INTEGER_MAX}"
    if name.endswith(("_s", "_s_max")) and 0 < number < INTERVAL_S_MIN:
        return f"should be at least {INTERVAL_S_MIN}"
    return ""


def overlaid(own: EdgeSettings, desired: Mapping[str, Any]) -> EdgeSettings:
    """Return the edge's local settings, overridden by the desired ones.

    Raises:
        RefusedError: they are wrong, or do not fit together.
    """
    if not desired:
        return own
    mistakes = (f"{name[:80]}: {why}" for name, value in desired.items() if (why := mistake_in(name, value)))
    if reason := "; ".join(islice(mistakes, MISTAKES_SHOWN_MAX)):
        raise RefusedError(reason)
    given = {name: getattr(own, name) for name in own.model_fields_set}
    try:
        return own.model_validate(given | {TODAYS_NAMES[name]: value for name, value in desired.items()})
    except ValidationError as error:
        raise RefusedError(_in_words(error.errors())) from error


def _in_words(errors: Iterable[ErrorDetails]) -> str:
    return hide_password(
        "; ".join(
            "".join(f"{key!s:.80}: " for key in error["loc"][1:])
            + error["msg"][:2_000].removeprefix("Value error, ").removeprefix("Input ").replace("valid tuple", "list")
            for error in islice(errors, MISTAKES_SHOWN_MAX)
        )
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """The configuration state that is kept on disk."""

    kept: Document = field(default_factory=Document)
    device_versions: Mapping[str, int] = field(default_factory=dict)
    """The version that last changed each device's settings. That change may have removed them."""
    command: str = ""
    """The id of the last command that was not kept."""
    attempts: int = 0
    refusal: str = ""

    def keeping(self, document: Document) -> Stored:
        """Return the state after a document has passed its trial."""
        old, new = self.kept.devices, document.devices
        versions = {
            name: self.device_versions[name] if as_text(old.get(name)) == as_text(new.get(name)) else document.version
            for name in (*old, *new)
        }
        return Stored(kept=document, device_versions=versions)

    def device_payload(self, device: str) -> bytes:
        """Return the retained payload for a device. An empty payload removes the retained message."""
        if device not in self.kept.devices:
            return b""
        return to_json({"version": self.device_versions[device], "settings": self.kept.devices[device]})

    def encode(self) -> bytes:
        """Encode the file. It has a checksum, because a number with a flipped bit would still be valid JSON."""
        state = {one.name: getattr(self, one.name) for one in fields(self)} | {"kept": self.kept.to_fields()}
        return to_json({"format": FORMAT, "crc32": zlib.crc32(to_json(state)), "state": state})

    @classmethod
    def decode(cls, content: bytes) -> Self:
        """Read the file.

        Raises:
            UplinkMessageError: it is damaged, or of a later version.
        """
        whole = from_json(content, "it is damaged")
        if get(whole, "format", int) != FORMAT:
            raise UplinkMessageError("another version of Tidegate wrote it")
        state = get(whole, "state", dict)
        if get(whole, "crc32", int) != zlib.crc32(to_json(state)):
            raise UplinkMessageError("it is damaged, or was edited")
        kept, versions = get(state, "kept", dict), get(state, "device_versions", dict)
        document = Document.from_fields(kept)
        for name in (*versions, *document.devices):
            check_device_name(name)
            get(versions, name, int)
        return cls(
            kept=document,
            device_versions=versions,
            command=get(state, "command", str),
            attempts=get(state, "attempts", int),
            refusal=get(state, "refusal", str)[:REASON_LENGTH_MAX],
        )

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read the file; without one, nothing is stored.

        Raises:
            UplinkMessageError: it is damaged, or of a later version.
            OSError: it can't be read.
        """
        if not path.exists():
            return cls()
        if not path.is_file() or path.stat().st_size > FILE_BYTES_MAX:
            raise UplinkMessageError(f"it is not a regular file of at most {FILE_BYTES_MAX} bytes")
        return cls.decode(path.read_bytes())


class Trial:
    """Decides whether the uplink works with the new settings. Callers pass in the time in seconds."""

    def __init__(self, document: Document, now_s: float) -> None:
        self._hold_s = document.hold_s
        self._ends_s = now_s + document.trial_s
        self._connection: int | None = None
        self._since_s = now_s

    def look(self, now_s: float, connection: int | None) -> bool | None:
        """Return whether the trial has passed, or None if it is too early to say.

        `connection` is the number of the connection on which a bridge answers.
        """
        if connection != self._connection:
            self._connection, self._since_s = connection, now_s
        if connection is not None and now_s - self._since_s >= self._hold_s:
            return True
        return False if now_s >= self._ends_s else None


class DesiredConfiguration:
    """Decides which settings each agent of this process uses, and when the agent must be replaced."""

    def __init__(self, own: EdgeSettings) -> None:
        self.path = own.data_dir / FILE_NAME
        self.stored = Stored()
        self.on_trial: Document | None = None
        self._own = self._kept_settings = own
        self._requests: asyncio.Queue[tuple[Command, asyncio.Future[str]]] = asyncio.Queue()
        self.unusable = ""
        self._has_started = False
        self._fallbacks: Iterator[EdgeSettings] | None = None
        """The settings that are left to try; None unless the kept ones have failed to start."""
        self._retry_delays_s = iter(RETRY_DELAYS_S)
        try:
            stored = Stored.read(self.path)
            self._kept_settings, self.stored = overlaid(own, stored.kept.settings), stored
        except Exception as error:  # no content of the file may keep the edge from starting
            self.unusable = _reportable(
                f"{FILE_NAME} can't be used, so the edge uses its local settings: {_describe(error)}"
            )
            self._kept_settings = self._own_without_drops()

    @property
    def settings(self) -> EdgeSettings:
        """The settings for the next agent."""
        return self._kept_settings if self.on_trial is None else overlaid(self._own, self.on_trial.settings)

    @property
    def start_timeout_s(self) -> float | None:
        """How long the next agent may take to start."""
        return None if self.on_trial is None else max(self.on_trial.trial_s, START_TIMEOUT_S_MIN)

    def introduce(self, agent: Agent) -> None:
        """Prepare an agent before it starts, so that it logs and reports its configuration and that of its devices."""
        kept, self._has_started = self.stored.kept, False
        if kept.version and self.on_trial is None and not self.unusable:
            log.info("settings.wanted", version=kept.version, names=sorted(kept.settings), file=str(self.path))
        agent.handlers[DEVICES_HANDLER] = partial(self._tell_of_devices, agent)
        self._report(agent)

    async def handle(self, command: Command) -> bytes:
        """Handle a configuration command. `accompany` does the work, so that closing an agent interrupts no write.

        Raises:
            RefusedError: the document is wrong, or has failed its trial.
        """
        verdict: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._requests.put_nowait((command, verdict))
        if refusal := await verdict:
            raise RefusedError(refusal)
        return self.stored.kept.encode()

    async def accompany(self, agent: Agent) -> None:
        """Run beside a started agent, and return when the agent must be replaced."""
        running = agent.running
        assert running is not None
        self._has_started = True
        if self.unusable:
            log.error("settings.unusable", reason=self.unusable, hint="send a new document with tidegate config apply")
        self._publish(running, self.stored.device_versions)
        if self.on_trial is not None:
            try:
                await self._try(self.on_trial, running)
            except RefusedError as error:
                await self._go_back(str(error))
                return
        retry_at_s = time.monotonic() + (next(self._retry_delays_s, math.inf) if self._fallbacks else math.inf)
        while True:
            self._report(agent)
            try:
                async with asyncio.timeout(retry_at_s - time.monotonic() if retry_at_s < math.inf else None):
                    command, verdict = await self._requests.get()
            except TimeoutError:
                if self._fallbacks is not None:
                    self._use_kept()
                    return
                retry_at_s = math.inf  # a new document has corrected them
                continue
            if verdict.cancelled():  # with the agent before this one
                continue
            try:
                await self._take(command, running)
            except Exception as error:  # no document may end the edge
                await self._refuse(command.id, _describe(error))
            if self.on_trial is not None:
                return
            if not verdict.cancelled():
                verdict.set_result(self.stored.refusal if self.stored.command == command.id else "")

    async def recover_from(self, error: Exception) -> bool:
        """Handle the failure of an agent.

        Return True if the desired settings may be the cause, so that the next agent gets others.
        """
        if self.on_trial is not None:
            await self._go_back(_describe(error))
            return True
        if self._has_started or isinstance(error, _LOG_ERRORS) or not self.stored.kept.settings:
            return False
        if self._fallbacks is None:
            self._fallbacks = self._settings_to_fall_back_on()
            self.unusable = _reportable(
                f"can't start with all of version {self.stored.kept.version}: {_describe(error)}"
            )
        if (fallback := next(self._fallbacks, None)) is None:
            return False
        self._kept_settings = fallback
        return True

    def _settings_to_fall_back_on(self) -> Iterator[EdgeSettings]:
        kept = self.stored.kept.settings
        if kept.keys() & _ADDRESSES:
            with suppress(RefusedError):
                yield overlaid(self._own, {name: value for name, value in kept.items() if name not in _ADDRESSES})
        yield self._own_without_drops()

    def _own_without_drops(self) -> EdgeSettings:
        """The desired limits of the backlog may have been higher than the edge's own."""
        keeping = {"when_full": "refuse", "age_s_max": None}
        streams = tuple(stream.model_copy(update=keeping) for stream in self._own.streams)
        return self._own.model_copy(update={"when_full": "refuse", "streams": streams})

    def _use_kept(self) -> None:
        self._kept_settings, self._fallbacks, self.unusable = overlaid(self._own, self.stored.kept.settings), None, ""

    async def _go_back(self, reason: str) -> None:
        """End the trial: the next agent runs with what was kept."""
        assert self.on_trial is not None
        version, self.on_trial = self.on_trial.version, None
        await self._refuse(self.stored.command, f"went back from version {version}: {reason}")

    async def _tell_of_devices(self, agent: Agent, _command: Command) -> bytes:
        assert agent.running is not None
        versions = {device: self.stored.device_versions[device] for device in self.stored.kept.devices}
        return DeviceResults.of(versions, agent.running.store.applied).encode()

    async def _take(self, command: Command, running: Running) -> None:
        stored = self.stored
        is_known = stored.command == command.id
        if not command.payload or (is_known and stored.refusal):
            return
        document = Document.decode(command.payload)
        if document == stored.kept:
            return
        if document.version <= stored.kept.version % VERSION_MAX:
            raise RefusedError(f"version {document.version} is not above {stored.kept.version}, which the edge has")
        settings = overlaid(self._own, document.settings)
        _check_room_for_devices(document, settings)
        # Giving one of these its usual default changes it at a site that has kept a former one.
        given_or_removed = settings.model_fields_set ^ self._kept_settings.model_fields_set
        if dict(settings) == dict(self._kept_settings) and given_or_removed.isdisjoint(FORMER_DEFAULTS):
            await self._keep(document, running)
            return
        attempts = stored.attempts if is_known else 0
        if attempts >= ATTEMPTS_MAX:
            raise RefusedError(f"went back from version {document.version}: the edge ended in {attempts} trials of it")
        while not running.uplink.is_up:  # noqa: ASYNC110 # a link that is gone anyway says nothing of the settings
            await asyncio.sleep(LOOK_INTERVAL_S)
        await self._store(replace(stored, command=command.id, attempts=attempts + 1, refusal=""))
        self.on_trial = document
        log.info("settings.on_trial", version=document.version, attempt=attempts + 1, names=sorted(document.settings))

    async def _try(self, document: Document, running: Running) -> None:
        trial, uplink = Trial(document, time.monotonic()), running.uplink
        while (held := trial.look(time.monotonic(), uplink.condition.connects if uplink.is_up else None)) is None:  # noqa: ASYNC110 # for minutes in a site's life
            await asyncio.sleep(LOOK_INTERVAL_S)
        if not held:
            why = uplink.condition.trouble or f"it never lasted {document.hold_s:g} s"
            raise RefusedError(f"no steady uplink within {document.trial_s:g} s ({why})")
        await self._keep(document, running)

    async def _keep(self, document: Document, running: Running) -> None:
        await self._store(self.stored.keeping(document))
        self.on_trial, self._retry_delays_s = None, iter(RETRY_DELAYS_S)
        self._use_kept()
        versions = self.stored.device_versions
        self._publish(running, [device for device in versions if versions[device] == document.version])
        log.info("settings.applied", version=document.version)

    async def _refuse(self, command: str, reason: str) -> None:
        self.stored = replace(self.stored, command=command, refusal=_reportable(reason))
        log.warning("settings.refused", reason=self.stored.refusal, goes_on_with=self.stored.kept.version)
        with suppress(RefusedError):  # at worst it is judged once more
            await self._store(self.stored)

    async def _store(self, stored: Stored) -> None:
        try:
            await asyncio.to_thread(replace_file, self.path, stored.encode(), mode=0o600)
        except OSError as error:
            raise RefusedError(f"{self.path} can't be written: {error.strerror}") from error
        self.stored = stored

    def _publish(self, running: Running, devices: Iterable[str]) -> None:
        for device in devices:
            running.endpoint.publish(SETTINGS_TOPICS + device, self.stored.device_payload(device), qos=1, retain=True)

    def _report(self, agent: Agent) -> None:
        agent.settings_version = self.stored.kept.version
        agent.settings_trouble = "; ".join(filter(None, (self.unusable, self.stored.refusal)))


def _describe(error: Exception) -> str:
    is_expected = isinstance(error, TidegateError | UplinkMessageError | OSError)
    return str(error) if is_expected else f"{type(error).__name__}: {error}"


def _reportable(reason: str) -> str:
    """The reason as short, valid Unicode without passwords. It is never empty, because empty means accepted."""
    text = hide_password(reason[:4_000])[:REASON_LENGTH_MAX].encode(errors="replace").decode()
    return text or "no reason is known"


def _check_room_for_devices(document: Document, settings: EdgeSettings) -> None:
    if len(document.devices) > (settings.retained_messages_max if settings.retain_available else 0):
        raise RefusedError("devices get their settings retained: set retain_available, or raise retained_messages_max")
