"""Desired configuration at an edge: a document is validated, tried, and then kept or rejected.

    a document arrives --invalid, or sure to stop readings--> rejected
          |
    the attempt is counted on disk, the agent is replaced --it fails, or does not pass its trial---> rejected,
          |                                                                                and replaced again
    the document is written to disk: kept, answered

Settings on trial are in memory only, so after a crash the edge starts with the kept ones. The command stays open
during the trial, and each new agent passes it in again. That is how it gets its answer, or another attempt.

Kept settings can stop working later, for example when another program takes their port. The edge then starts without
them, so that it stays reachable for the document that corrects them.
"""

import asyncio
import difflib
import math
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final, get_args

import structlog
from pydantic import TypeAdapter, ValidationError
from pydantic_core import ErrorDetails

from tidegate_edge.configuration.change import SettingsChange
from tidegate_edge.configuration.stored import REASON_LENGTH_MAX, Stored
from tidegate_edge.devices.forwarded_topics import ForwardedTopics
from tidegate_edge.devices.forwarding import some_topics
from tidegate_edge.errors import (
    EventLogDamaged,
    EventLogFailed,
    EventLogInUse,
    EventLogNeedsRoom,
    EventLogTooNew,
    WrongEdge,
)
from tidegate_edge.former_defaults import FORMER_DEFAULTS
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.address import hide_password
from tidegate_runtime.causes import TOPICS_STOPPED
from tidegate_runtime.files import replace_file
from tidegate_runtime.former_settings import todays_name, with_todays_names
from tidegate_wire.errors import RefusedError, TidegateError
from tidegate_wire.uplink.commands import Command, CommandRefusedError, RefusalCode
from tidegate_wire.uplink.desired_config import (
    DEVICES_HANDLER,
    SETTINGS_TOPICS,
    VERSION_MAX,
    DeviceResults,
    Document,
    as_text,
    overrides_in_words,
)
from tidegate_wire.uplink.json_fields import UplinkMessageError
lazy from tidegate_edge.agent import Agent, Running
lazy from tidegate_edge.trial.vitals import Vitals

FILE_NAME: Final = "wanted-settings.json"

ATTEMPTS_MAX: Final = 3
"""One exit during a trial may be a power cut. This many suggest that the new settings are the cause."""
LOOK_INTERVAL_S: Final = 0.1
MISTAKES_SHOWN_MAX: Final = 5
TOPICS_LENGTH_MAX: Final = 400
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
_LOG_ERRORS: Final = (EventLogDamaged, EventLogFailed, EventLogInUse, EventLogNeedsRoom, EventLogTooNew, WrongEdge)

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

log = structlog.get_logger()


def mistake_in(name: str, value: Any) -> str:
    """Return why this desired setting is invalid for any edge, or an empty string if it is valid."""
    name = todays_name("edge", name)
    if name in SITE_ONLY:
        how = "can only be set at the site: move it into /etc/tidegate/edge.toml there, and restart the edge"
        return f"{how} (see `tidegate manual sites/commands#send-a-setpoint`)" if name == "commands" else how
    if name not in EdgeSettings.model_fields:
        near = difflib.get_close_matches(name.replace("-", "_").lower(), EdgeSettings.model_fields, 1)
        return "is not an edge setting" + (f"; did you mean {near[0]}?" if near else "")
    try:
        EdgeSettings.model_validate({name: value})
    except ValidationError as error:
        if mistakes := _in_words(one for one in error.errors() if one["loc"][:1] == (name,)):
            return mistakes
    return _danger_in(name, value)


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
        return own.model_validate(given | with_todays_names("edge", desired))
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


class DesiredConfiguration:
    """Decides which settings each agent of this process uses, and when the agent must be replaced."""

    def __init__(self, own: EdgeSettings) -> None:
        self.path = own.data_dir / FILE_NAME
        self.stored = Stored()
        self.on_trial: SettingsChange | None = None
        self._passed: SettingsChange | None = None
        """The trial of the kept document, if this process has run one."""
        self._failed: SettingsChange | None = None
        """The trial whose losses the next agent counts."""
        self.forwarded = ForwardedTopics(own.data_dir)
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
        return self._kept_settings if self.on_trial is None else overlaid(self._own, self.on_trial.document.settings)

    @property
    def start_timeout_s(self) -> float | None:
        """How long the next agent may take to start."""
        return None if self.on_trial is None else max(self.on_trial.document.trial_s, START_TIMEOUT_S_MIN)

    @property
    def kept_names(self) -> list[str]:
        """The settings that the kept document sets."""
        return list(with_todays_names("edge", self.stored.kept.settings))

    @property
    def overridden(self) -> tuple[str, ...]:
        """The settings that are set at the site, and that the kept document gives another value."""
        names = self._own.model_fields_set.intersection(self.kept_names)
        return tuple(sorted(name for name in names if getattr(self._own, name) != getattr(self._kept_settings, name)))

    def introduce(self, agent: Agent) -> None:
        """Prepare an agent before it starts, so that it logs and reports its configuration and that of its devices."""
        kept, self._has_started = self.stored.kept, False
        if kept.version and self.on_trial is None and not self.unusable:
            log.info("settings.wanted", version=kept.version, names=sorted(kept.settings), file=str(self.path))
            self._log_overrides()
        if (trial := self.on_trial) is None and not self.unusable:
            self.forwarded.settle(self.settings, may_stop_readings=self.forwarded.has_consent(self.settings))
        agent.on_topic = trial.follow(self.forwarded) if trial else self.forwarded.follow(self.settings)
        agent.handlers[DEVICES_HANDLER] = partial(self._tell_of_devices, agent)
        self._report(agent)
        if agent.unmatched_topics and trial is None:
            log.warning("edge.topics_still_forwarded", topics=agent.unmatched_topics, hint=TOPICS_STOPPED.remedy)

    async def handle(self, command: Command) -> bytes:
        """Handle a configuration command. `accompany` does the work, so that closing an agent interrupts no write.

        Raises:
            RefusedError: the document is wrong, or has failed its trial.
        """
        verdict: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._requests.put_nowait((command, verdict))
        if refusal := await verdict:
            raise CommandRefusedError(refusal, self.stored.refusal_code)
        kept, passed = self.stored.kept, self._passed
        if command.payload and Document.decode(command.payload).may_stop_readings is not None:
            notes = filter(None, (*(passed.notes() if passed else ()), overrides_in_words(self.overridden)))
            with suppress(UplinkMessageError):  # the largest document leaves no room for these
                kept = replace(kept, is_tested=bool(passed and passed.is_tested), notes=tuple(notes))
        return kept.encode()

    async def accompany(self, agent: Agent, vitals: Vitals) -> None:
        """Run beside a started agent, and return when the agent must be replaced."""
        running, self._has_started = vitals.running, True
        failed, self._failed = self._failed, None
        if failed and (losses := failed.losses(running.log.stats)):
            log.warning("settings.trial_losses", reason=losses)
            refusal = f"{self.stored.refusal[: REASON_LENGTH_MAX - len(losses) - 2]}; {losses}"
            self.stored = replace(self.stored, refusal=refusal)
            self._report(agent)
            with suppress(RefusedError):
                await self._store(self.stored)
        if self.unusable:
            log.error("settings.unusable", reason=self.unusable, hint="send a new document with tidegate config apply")
        self._publish(running, self.stored.device_versions)
        if self.on_trial is not None and await self._try(self.on_trial, agent, vitals):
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
                await self._take(command, vitals)
            except Exception as error:  # no document may end the edge
                await self._refuse(command.id, error)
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
        version, self._failed, self.on_trial = self.on_trial.document.version, self.on_trial, None
        await self._refuse(self.stored.command, _rolled_back(f"{version}: {reason}"))

    async def _tell_of_devices(self, agent: Agent, _command: Command) -> bytes:
        assert agent.running is not None
        versions = {device: self.stored.device_versions[device] for device in self.stored.kept.devices}
        return DeviceResults.of(versions, agent.running.store.applied).encode()

    async def _take(self, command: Command, vitals: Vitals) -> None:
        stored, running = self.stored, vitals.running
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
        is_same = dict(settings) == dict(self._kept_settings) and given_or_removed.isdisjoint(FORMER_DEFAULTS)
        if is_same and not (document.may_stop_readings and self.forwarded.unmatched(settings)):
            await self._keep(document, running)
            return
        attempts = stored.attempts if is_known else 0
        if attempts >= ATTEMPTS_MAX:
            raise _rolled_back(f"{document.version}: the edge ended in {attempts} trials of it")
        while not running.uplink.is_up:  # noqa: ASYNC110 # a link that is gone anyway says nothing of the settings
            await asyncio.sleep(LOOK_INTERVAL_S)
        change = SettingsChange(document, self._kept_settings, settings)
        if harm := await change.prepare(vitals, self.forwarded, stored.expected if is_known else None):
            raise _rolled_back(f"{document.version}, and lost no reading: {harm}")
        await self._store(
            replace(
                stored, command=command.id, attempts=attempts + 1, refusal="", refusal_code="", expected=change.expected
            )
        )
        self.on_trial = change
        log.info("settings.on_trial", version=document.version, attempt=attempts + 1, names=sorted(document.settings))

    async def _try(self, change: SettingsChange, agent: Agent, vitals: Vitals) -> bool:
        """Keep the settings, or go back. Return whether the agent must be replaced."""
        if change.document.may_stop_readings:
            agent.silence.accept_silence()
        try:
            if not (failure := await change.run(vitals, LOOK_INTERVAL_S)):
                await self._keep(change.document, vitals.running)
        except RefusedError as error:
            failure = str(error)
        if failure:
            await self._go_back(failure)
        return bool(failure)

    async def _keep(self, document: Document, running: Running) -> None:
        await self._store(self.stored.keeping(document))
        settings = overlaid(self._own, document.settings)
        self.forwarded.settle(settings, may_stop_readings=bool(document.may_stop_readings))
        await self.forwarded.save()
        self.on_trial, self._passed, self._retry_delays_s = None, self.on_trial, iter(RETRY_DELAYS_S)
        self._use_kept()
        versions = self.stored.device_versions
        self._publish(running, [device for device in versions if versions[device] == document.version])
        log.info("settings.applied", version=document.version)
        self._log_overrides()

    def _log_overrides(self) -> None:
        if names := self.overridden:
            hint = "to use a local value, remove the setting from the fleet file, and apply that"
            log.warning("settings.overridden", reason=overrides_in_words(names), hint=hint)

    async def _refuse(self, command: str, error: Exception) -> None:
        reason, code = _reportable(_describe(error)), error.code if isinstance(error, CommandRefusedError) else ""
        self.stored = replace(self.stored, command=command, refusal=reason, refusal_code=code, expected=None)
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
        agent.settings_version, agent.overridden_settings = self.stored.kept.version, self.overridden
        agent.settings_trouble = "; ".join(filter(None, (self.unusable, self.stored.refusal)))
        agent.unmatched_topics = some_topics(self.forwarded.unmatched(self._kept_settings), TOPICS_LENGTH_MAX)


def _rolled_back(version_and_reason: str) -> CommandRefusedError:
    return CommandRefusedError(f"went back from version {version_and_reason}", RefusalCode.ROLLED_BACK)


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
