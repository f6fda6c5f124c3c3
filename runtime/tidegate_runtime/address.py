"""HOST:PORT, mqtt://HOST:PORT and mqtts://HOST:PORT as people type them."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote, unquote

MQTT_PORTS: Final = {"mqtt": 1883, "mqtts": 8883}
"""As IANA registered them, without TLS and with it."""

_HOST_PORT = re.compile(r"(?P<host>\[[0-9a-fA-F:.]+\]|[^\[\]:/\s]+):(?P<port>[0-9]{1,5})")
_PORT_MAX: Final = 65535
_PASSWORD = re.compile(r"""(://[^/:@\s"']*):[^\s"']*@""")
_PASSWORD_PARAMETER = re.compile(r"""(password\s*=\s*)(?:'(?:\\.|[^'\\])*'|(?:\\.|[^\s"\\])+)""")
"""As in PostgreSQL's connection strings."""


class AddressError(ValueError):
    """The text is not an address; the message says what one looks like."""


@dataclass(frozen=True, slots=True, order=True)
class Address:
    """A TCP address. Port 0 asks the kernel for a free port when listening."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Read `HOST:PORT`; an IPv6 host stands in brackets.

        Raises:
            AddressError: the text has another form, or the port is above 65535.
        """
        match = _HOST_PORT.fullmatch(text.strip())
        if match is None:
            raise AddressError(f"{text!r} is not HOST:PORT, for example 127.0.0.1:1883 or [::1]:1883")
        port = int(match["port"])
        if port > _PORT_MAX:
            raise AddressError(f"{text!r}: a port is at most {_PORT_MAX}")
        return cls(match["host"].strip("[]"), port)

    @classmethod
    def parse_list(cls, text: str) -> tuple[Address, ...]:
        """Read `HOST:PORT[,HOST:PORT...]`; at least one.

        Raises:
            AddressError: one of the parts is not an address.
        """
        return tuple(cls.parse(part) for part in text.split(","))

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


@dataclass(frozen=True, slots=True)
class MqttUrl:
    """Where an MQTT server is, whether it is spoken to in TLS, and as whom. As text it is without the password."""

    address: Address
    is_tls: bool = False
    username: str | None = None
    password: str | None = field(default=None, repr=False)

    @classmethod
    def parse(cls, text: str) -> MqttUrl:
        """Read `mqtt://[USER[:PASSWORD]@]HOST[:PORT]`, or `mqtts://...`; the ports are 1883 and 8883 where none is
        named. In user name and password %40 stands for @, and so on.

        Raises:
            AddressError: the scheme is another one, or the rest is not an address.
        """
        scheme, separator, rest = text.strip().partition("://")
        if scheme not in MQTT_PORTS or not separator:
            place = text.rpartition("@")[2]  # what stands before may be a password
            raise AddressError(
                f"{place!r} is not mqtt://HOST:PORT, for example mqtt://127.0.0.1:1883, or mqtts://HOST:PORT with TLS"
            )
        login, at, place = rest.rstrip("/").rpartition("@")
        username, colon, password = login.partition(":")
        if at and not username:
            raise AddressError(f"no user name stands before @{place}: mqtt://USER:PASSWORD@HOST:PORT")
        has_port = re.search(r":[0-9]+$", place) is not None and not place.endswith("]")
        return cls(
            Address.parse(place if has_port else f"{place}:{MQTT_PORTS[scheme]}"),
            scheme == "mqtts",
            unquote(username) if at else None,
            unquote(password) if colon else None,
        )

    @property
    def secret_text(self) -> str:
        """With the password, as `parse` reads it."""
        if self.username is None:
            return str(self)
        password = "" if self.password is None else f":{quote(self.password, safe='')}"
        return f"{self._scheme}://{quote(self.username, safe='')}{password}@{self.address}"

    def __str__(self) -> str:
        return f"{self._scheme}://{self.address}"

    @property
    def _scheme(self) -> str:
        return "mqtts" if self.is_tls else "mqtt"


def hide_password(text: str) -> str:
    """Any text, JSON too, with stars for the passwords of URLs and connection strings in it."""
    return _PASSWORD_PARAMETER.sub(r"\1***", _PASSWORD.sub(r"\1:***@", text))
