"""What there is to check, from a part's settings and the command's own options."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from tidegate.doctor.limits import MEMORY_BYTES_PART, OPEN_FILES_PART
from tidegate_wire.address import Address, AddressError, MqttUrl
from tidegate_wire.kafka.login import Login
from tidegate_wire.tls import TlsIdentity


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What to look at; what is empty or None is left out."""

    part: str | None
    """None: none in particular."""
    settings: Mapping[str, Any]
    config: Path | None
    data_dir: Path | None
    listens: Mapping[str, Address]
    """By setting."""
    mqtt: Mapping[str, MqttUrl]
    """Where a CONNECT should be answered, by setting."""
    tls: TlsIdentity | None
    password_file: Path | None
    acl_file: Path | None
    core: str | None
    login: Callable[[], Login] = Login
    """How the core is entered; raises ConfigError."""
    free_bytes_min: int
    backlog_bytes_max: int | None
    open_files: int
    memory_bytes: int


def make_plan(part: str | None, settings: Mapping[str, Any], config: Path | None = None) -> Plan:
    """The plan for a part with these settings; what is no address is left to the check of the settings."""
    core = settings.get("core")
    backlog = settings.get("backlog_bytes_max")
    mqtt = {name: _mqtt_url(settings.get(name)) for name in ("uplink", "broker")}
    targets = settings.get("target") if isinstance(settings.get("target"), list) else []
    mqtt |= {f"target {number}": _mqtt_url(target) for number, target in enumerate(targets or [], start=1)}
    listens = {name: _address(settings.get(name)) for name in ("listen", "tls_listen", "join_listen", "metrics_listen")}
    further = settings.get("listeners")
    for number, one in enumerate(further if isinstance(further, list) else []):  # an edge's tables, a core's URLs
        text = one.get("listen") if isinstance(one, dict) else str(one).partition("://")[2]
        listens[f"listeners[{number}]"] = _address(text)
    return Plan(
        part=part,
        settings=settings,
        config=config,
        data_dir=_path(settings, "data_dir"),
        listens={name: address for name, address in listens.items() if address is not None},
        mqtt={name: address for name, address in mqtt.items() if address is not None},
        tls=_identity(settings),
        password_file=_path(settings, "password_file"),
        acl_file=_path(settings, "acl_file"),
        core=",".join(map(str, core)) if isinstance(core, list) else core,
        login=partial(Login.from_settings, settings, _identity(settings)),
        free_bytes_min=_number(settings, "disk_free_bytes_min"),
        backlog_bytes_max=backlog if isinstance(backlog, int) else None,
        open_files=OPEN_FILES_PART + _number(settings, "connections_max") + _number(settings, "devices"),
        memory_bytes=MEMORY_BYTES_PART
        + _number(settings, "memory_bytes_max")
        + _number(settings, "in_flight_bytes_max"),
    )


def _path(settings: Mapping[str, Any], name: str) -> Path | None:
    value = settings.get(name)
    return Path(value) if isinstance(value, str) else None


def _identity(settings: Mapping[str, Any]) -> TlsIdentity | None:
    certificate, key, authorities = (_path(settings, f"tls_{name}") for name in ("certificate", "key", "authorities"))
    return TlsIdentity(certificate, key, authorities) if certificate and key and authorities else None


def _number(settings: Mapping[str, Any], name: str) -> int:
    value = settings.get(name)
    return value if isinstance(value, int) else 0


def _address(text: Any) -> Address | None:
    try:
        return Address.parse(text) if isinstance(text, str) else None
    except AddressError:
        return None


def _mqtt_url(text: Any) -> MqttUrl | None:
    try:
        return MqttUrl.parse(text) if isinstance(text, str) else None
    except AddressError:
        return None
