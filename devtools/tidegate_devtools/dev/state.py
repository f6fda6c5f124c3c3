"""Reads and writes the files in which `tidegate dev` records its ports, its processes and its external core."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from tidegate_devtools.dev.errors import NotADevDirectoryError
from tidegate_devtools.local.processes import ProcessIdentity

FORMAT: Final = 1
STATE_FILE: Final = "dev.json"
EXTERNAL_CORE_FILE: Final = "cluster.json"
SECOND_MQTT_PORT: Final = 11_885

_PORT_MAX: Final = 65_535


@dataclass(frozen=True, slots=True, kw_only=True)
class Ports:
    """Holds the ports of the environment, all on 127.0.0.1."""

    kafka: tuple[int, ...]
    """The ports of the core nodes, in the order of their ids from 1."""
    mqtt: int
    """The MQTT port of the first site's edge."""
    uplink: int
    """The port of the relay to the bridge, to which edges connect."""
    second_mqtt: int = SECOND_MQTT_PORT
    """The MQTT port of the second site's edge. State files from before there was one don't name it."""

    @property
    def core(self) -> str:
        """The addresses of the core nodes, for Kafka clients."""
        return ",".join(f"127.0.0.1:{port}" for port in self.kafka)


@dataclass(frozen=True, slots=True, kw_only=True)
class DevState:
    """Holds the contents of the state file."""

    ports: Ports
    supervisor: ProcessIdentity | None = None
    """The `tidegate dev` process that is running, or that ran last and did not stop cleanly."""
    parts: Mapping[str, ProcessIdentity] = field(default_factory=dict)
    """Its child processes."""

    def to_json(self) -> str:
        """The state as the file has it."""
        ports = asdict(self.ports)
        return json.dumps(
            {
                "tidegate_dev": FORMAT,
                "ports": ports,
                "supervisor": None if self.supervisor is None else _process_fields(self.supervisor),
                "parts": {name: _process_fields(process) for name, process in self.parts.items()},
            },
            indent=2,
        )

    @classmethod
    def from_json(cls, text: str) -> DevState:
        """Read a state.

        Raises:
            ValueError: the text is something else; the message says what.
        """
        fields = json.loads(text)
        if not isinstance(fields, dict) or "tidegate_dev" not in fields:
            raise ValueError("it is not the state of a dev environment")
        if fields["tidegate_dev"] != FORMAT:
            raise ValueError(f"its format is {fields['tidegate_dev']!r}; this version knows {FORMAT}")
        try:
            ports = fields["ports"]
            supervisor = fields["supervisor"]
            return cls(
                ports=Ports(
                    kafka=tuple(_port(port) for port in ports["kafka"]),
                    mqtt=_port(ports["mqtt"]),
                    uplink=_port(ports["uplink"]),
                    second_mqtt=_port(ports.get("second_mqtt", SECOND_MQTT_PORT)),
                ),
                supervisor=None if supervisor is None else _process(supervisor),
                parts={str(name): _process(process) for name, process in fields["parts"].items()},
            )
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"a field is missing or of another kind: {error}") from error


def load_state(path: Path) -> DevState | None:
    """The state in the file; None if there is no file.

    Raises:
        NotADevDirectoryError: the file holds something else.
    """
    try:
        text = path.read_text(encoding="utf-8")
    except FileNotFoundError:
        return None
    try:
        return DevState.from_json(text)
    except ValueError as error:
        raise NotADevDirectoryError(
            f"{path} can't be read: {error}",
            hint="delete that file to keep the data and choose new ports, or use another --data-dir",
        ) from error


def save_state(path: Path, state: DevState) -> None:
    """Write the state atomically.

    Raises:
        OSError: the file can't be written.
    """
    partial = path.with_name(f"{path.name}.partial")
    partial.write_text(state.to_json() + "\n", encoding="utf-8")
    partial.replace(path)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExternalCore:
    """Holds what a data directory remembers of the cluster that `--core` named."""

    cluster_id: str
    tag: str
    """The suffix that makes this environment's names unique in the cluster."""
    stream: str
    addresses: str = ""
    login: Mapping[str, str] = field(default_factory=dict)
    """The TLS and login options of the last start. None of them is a secret."""

    def to_json(self) -> str:
        """Return the contents of the file."""
        return json.dumps(asdict(self), indent=2) + "\n"


def load_external_core(path: Path) -> ExternalCore | None:
    """Read the file about the external core, or return None if there is none.

    Raises:
        NotADevDirectoryError: the file holds something else.
    """
    try:
        fields = json.loads(path.read_text(encoding="utf-8"))
        texts = {name: str(fields[name]) for name in ("cluster_id", "tag", "stream", "addresses")}
        return ExternalCore(**texts, login={name: str(value) for name, value in fields["login"].items()})
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise NotADevDirectoryError(
            f"{path} is damaged, so it is not known which cluster this data belongs to",
            hint="use another --data-dir, or delete this one's data with --reset",
        ) from error


def _process_fields(process: ProcessIdentity) -> dict[str, Any]:
    return {"pid": process.pid, "started": process.started}


def _process(fields: Any) -> ProcessIdentity:
    pid, started = fields["pid"], fields["started"]
    if type(pid) is not int or pid <= 0 or not isinstance(started, str):
        raise ValueError(f"{fields!r} is not a process")
    return ProcessIdentity(pid=pid, started=started)


def _port(value: Any) -> int:
    if type(value) is not int or not 0 < value <= _PORT_MAX:
        raise ValueError(f"{value!r} is not a port")
    return value
