"""Lets a bridge follow the shared settings of the bridge that its setting `join` names (ADR 0068).

A setting is followed from the moment at which both bridges have the same value, and until it gets another value in this
bridge's own settings. So a difference that an operator has made is never overwritten.
"""

import asyncio
import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import structlog
from pydantic import ValidationError

from tidegate_bridge.kafka.cluster_fence import cluster_file
from tidegate_bridge.settings import BridgeSettings
from tidegate_runtime.enrolment.renewal import RETRY_S, SERVER_INTERVAL_S, asking
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import RefusedError, TidegateError

FOLLOWED_UNLESS_SET: Final = ("spread_sites", "spread_window_s")
"""A bridge of 0.5.0 does not know these. After its upgrade, its defaults are therefore no operator's choice."""

SHARED_SETTINGS: Final = (
    *("streams", "site_key_streams", "command_channels", "stream_partitions", "edges_without_role", "edge_streams_max"),
    *("site_certificate_days", "batch_bytes_max", "records_bytes_max", "in_flight_bytes_max", "partition_batches_max"),
    *FOLLOWED_UNLESS_SET,
)
"""All bridges have these settings in common, so that an edge is treated in the same way after a failover."""

_RIGHTS: Final = ("streams", "command_channels", "edges_without_role", "spread_sites")
"""A difference in these needs attention. `site_key_streams` has a cause of its own, and limits may fit a machine."""
_ANSWER_S: Final = 3.0

_log = structlog.get_logger()


def shared_values(settings: BridgeSettings) -> dict[str, Any]:
    """Return the shared settings as JSON values."""
    return settings.model_dump(mode="json", include=set(SHARED_SETTINGS))


class SharedSettings:
    """Knows the settings with which a bridge is to run, also while the other bridge is offline."""

    def __init__(self, own: BridgeSettings) -> None:
        self.settings = self._own = own
        self.warnings: tuple[str, ...] = ()
        beside = cluster_file(own) or own.site_list_file or own.tls_certificate
        self._file = beside.with_name(f"{beside.stem}-shared-settings.json") if beside and own.join else None
        self._agreed: dict[str, Any] = {}
        """Each followed setting's own value at the time when it was equal to the other bridge's."""
        self._saved = b""
        self._pause_s = SERVER_INTERVAL_S
        with suppress(OSError, ValueError, LookupError, TypeError):
            self._saved = self._file.read_bytes() if self._file else b""
            stored = json.loads(self._saved)
            self._agreed = dict(stored["agreed"])
            self._follow(dict(stored["values"]))

    async def refresh(self) -> None:
        """Ask the other bridge for its settings, if there is one. Without an answer, nothing changes."""
        if self._own.join is None or (identity := self._own.tls_identity) is None:
            return
        try:
            async with asyncio.timeout(_ANSWER_S):
                answer = await asking(self._own.join, identity)({"ask": "settings"})
        except (TidegateError, OSError) as error:  # the renewal of the certificate logs that the bridge is offline
            is_too_old = isinstance(error, RefusedError)
            self._pause_s = RETRY_S.longest if is_too_old else SERVER_INTERVAL_S
        else:
            self._pause_s = SERVER_INTERVAL_S
            await asyncio.to_thread(self.take, answer.get("settings") or {})

    async def until_changed(self) -> None:
        """Return when the bridge has to start again with other settings."""
        before = shared_values(self.settings)
        while shared_values(self.settings) == before:
            await asyncio.sleep(self._pause_s)
            await self.refresh()

    def take(self, values: Mapping[str, Any]) -> None:
        """Follow the other bridge's values, and save them for the next start."""
        self._follow(values)
        content = json.dumps({"agreed": self._agreed, "values": values}).encode()
        if self._file is not None and content != self._saved:
            try:
                self._file.parent.mkdir(parents=True, exist_ok=True)
                replace_file(self._file, content, mode=0o600)
                self._saved = content
            except OSError as error:
                self.warnings += (f"it can't save the shared settings in {self._file}: {error.strerror}",)

    def _follow(self, values: Mapping[str, Any]) -> None:
        own, given, other = shared_values(self._own), self._own.model_fields_set, f"the bridge at {self._own.join}"
        self._agreed |= {name: own[name] for name in own if name in values and values[name] == own[name]}
        self._agreed |= {name: own[name] for name in FOLLOWED_UNLESS_SET if name in values and name not in given}
        differing = {name: values[name] for name in own if name in values and values[name] != own[name]}
        followed = {
            name: value
            for name, value in differing.items()
            if name in self._agreed and (name not in given or self._agreed[name] == own[name])
        }
        warnings = [
            f"its {name} differs from that of {other}; give it the same value once, and it follows later changes"
            for name in _RIGHTS
            if name in differing and name not in followed
        ]
        try:
            settings = self._own.model_validate({name: getattr(self._own, name) for name in given} | followed)
        except ValidationError as error:
            warnings.append(f"it can't use the settings of {other}: {error.errors()[0]['msg']}")
        else:
            if shared_values(settings) != shared_values(self.settings):
                _log.info("shared_settings_followed", bridge=self._own.join, overriding=followed)
            self.settings = settings
        self.warnings = tuple(warnings)
