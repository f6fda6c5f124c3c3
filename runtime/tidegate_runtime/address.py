"""Parses network addresses: HOST:PORT, mqtt://HOST:PORT and mqtts://HOST:PORT."""

import ipaddress
import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote, unquote

MQTT_PORTS: Final = {"mqtt": 1883, "mqtts": 8883}
"""The default ports, as registered with IANA."""

_HOST_PORT = re.compile(r"(?P<host>\[[0-9a-fA-F:.]+\]|[^\[\]:/\s]+):(?P<port>[0-9]{1,5})")
_PORT_MAX: Final = 65535
_PASSWORD = re.compile(r"""(://[^/:@\s"']*):[^\s"']*@""")
_PASSWORD_IN_STRING = re.compile(r"""("(?i:https?)://[^:"]*):(?:\\.|[^"\\])*@""")
"""Matches the password of a proxy in a JSON string, where it need not be percent-encoded."""
_PASSWORD_PARAMETER = re.compile(r"""(password\s*=\s*)(?:'(?:\\.|[^'\\])*'|(?:\\.|[^\s"\\])+)""")
"""Matches a password in a PostgreSQL connection string."""


class AddressError(ValueError):
    """The text is not an address; the message says what one looks like."""


@dataclass(frozen=True, slots=True, order=True)
class Address:
    """A TCP address. Port 0 asks the kernel for a free port when listening."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse `HOST:PORT`. An IPv6 host is written in brackets.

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

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address. No name is looked up, so only `localhost` counts."""
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


@dataclass(frozen=True, slots=True)
class MqttUrl:
    """An MQTT server's address, whether to use TLS, and the credentials. Its text form leaves out the credentials."""

    address: Address
    is_tls: bool = False
    username: str | None = None
    password: str | None = field(default=None, repr=False)

    @classmethod
    def parse(cls, text: str) -> MqttUrl:
        """Parse `mqtt://[USER[:PASSWORD]@]HOST[:PORT]` or `mqtts://...`.

        The default ports are 1883 and 8883. The user name and password are percent-encoded, so %40 means @.

        Raises:
            AddressError: the scheme is another one, or the rest is not an address.
        """
        scheme, separator, rest = text.strip().partition("://")
        if scheme not in MQTT_PORTS or not separator:
            place = text.rpartition("@")[2]  # the text before @ may be a password
            raise AddressError(
                f"{place!r} is not mqtt://HOST:PORT, for example mqtt://127.0.0.1:1883, or mqtts://HOST:PORT with TLS"
            )
        login, at, place = rest.rstrip("/").rpartition("@")
        username, colon, password = login.partition(":")
        if at and not username:
            raise AddressError(f"the user name is missing before @{place}: mqtt://USER:PASSWORD@HOST:PORT")
        has_port = re.search(r":[0-9]+$", place) is not None and not place.endswith("]")
        return cls(
            Address.parse(place if has_port else f"{place}:{MQTT_PORTS[scheme]}"),
            scheme == "mqtts",
            unquote(username) if at else None,
            unquote(password) if colon else None,
        )

    @property
    def secret_text(self) -> str:
        """The URL including the password, in the form that `parse` reads."""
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
    """Replace the passwords of URLs and connection strings with asterisks. The text may be JSON."""
    text = _PASSWORD.sub(r"\1:***@", _PASSWORD_IN_STRING.sub(r"\1:***@", text))
    return _PASSWORD_PARAMETER.sub(r"\1***", text)
