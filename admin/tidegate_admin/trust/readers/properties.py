"""Builds a reader's client.properties, which Tidegate, librdkafka's kcat and Kafka's Java client all accept.

Java ignores librdkafka's keys, but kcat exits at a key that only Java knows. Each of those keys therefore follows `#`
and a carriage return. Java takes the carriage return for the end of the comment, and kcat does not.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_runtime.kafka_client.client_files import GROUP_PREFIX_KEY
from tidegate_wire.errors import ConfigError

_HIDDEN_FROM_KCAT: Final = "#\r"
_SAME_IN_BOTH_DIALECTS: Final = re.compile(r"(?!.*\$\{)[!-\[\]-~]([ -\[\]-~]{0,400}[!-\[\]-~])?")
"""Printable ASCII without a backslash or a variable, short enough for kcat's lines of 512 bytes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReaderLogin:
    """How a reader connects. It has either a password or a certificate."""

    name: str
    servers: str
    protocol: str
    authorities_pem: str = ""
    """Empty if the system's CAs are trusted, or without TLS."""
    checks_hostname: bool = True
    mechanism: str = ""
    password: str = ""
    """Letters and digits only, so that no dialect needs an escape."""
    identity_pem: str = ""
    """The key and the certificate."""


def group_prefix(name: str) -> str:
    """The start of the names of a reader's own consumer groups."""
    return f"{name}-"


def companion_paths(output: Path) -> tuple[Path, Path]:
    """The files next to the properties for the CA certificates, and for the reader's key and certificate.

    Raises:
        ConfigError: their paths can't be written in the properties.
    """
    paths = output.parent / f"{output.stem}-ca.crt", output.parent / f"{output.stem}-key.pem"
    if not all(_SAME_IN_BOTH_DIALECTS.fullmatch(_location(path)) for path in paths):
        raise ConfigError(
            f"--output: Java and kcat would not both understand the path {str(output)!r}",
            hint="use a short path of ASCII characters without a backslash",
        )
    return paths


def reader_files(login: ReaderLogin, output: Path) -> dict[Path, str]:
    """Return the content of the properties file `output`, and of the files that it refers to."""
    authorities, identity = companion_paths(output)
    files, plain = {}, {"bootstrap.servers": login.servers, "security.protocol": login.protocol}
    hidden = {"group.id": login.name, GROUP_PREFIX_KEY: group_prefix(login.name)}
    if login.password:
        plain |= {"sasl.mechanism": login.mechanism, "sasl.username": login.name, "sasl.password": login.password}
        hidden["sasl.jaas.config"] = (
            "org.apache.kafka.common.security.scram.ScramLoginModule required "
            f'username="{login.name}" password="{login.password}";'
        )
    if login.authorities_pem:
        files[authorities] = login.authorities_pem
        plain["ssl.ca.location"] = _location(authorities)
        hidden |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": _location(authorities)}
    if login.identity_pem:
        files[identity] = login.identity_pem
        plain |= dict.fromkeys(("ssl.certificate.location", "ssl.key.location"), _location(identity))
        hidden |= {"ssl.keystore.type": "PEM", "ssl.keystore.location": _location(identity)}
    if not login.checks_hostname:
        plain["ssl.endpoint.identification.algorithm"] = "none"
        hidden["ssl.endpoint.identification.algorithm"] = ""
    lines = [
        f"# The login of the reader {login.name}, for Tidegate, kcat -F and Java clients. Keep it secret.",
        *(f"{key}={value}" for key, value in plain.items()),
        "# kcat rejects the keys below, so each is hidden from it by # and a carriage return.",
        *(f"{_HIDDEN_FROM_KCAT}{key}={value}" for key, value in hidden.items()),
    ]
    return {output: "".join(f"{line}\n" for line in lines), **files}


def _location(path: Path) -> str:
    """A bare file name stays right when the files are copied to another machine."""
    return str(path) if path.is_absolute() else path.name
