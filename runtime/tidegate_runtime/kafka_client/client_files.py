"""Parses the configuration files of Kafka clients: properties, the JAAS line in them, and key stores.

The formats follow `java.util.Properties.load`, Kafka's client configuration, and KIP-651 for PEM key stores. Error
messages never show a value, because any value may be a secret.
"""

import base64
import hashlib
import io
import os
import re
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

lazy from cryptography.hazmat.primitives import serialization as forms
lazy from cryptography.hazmat.primitives.serialization import pkcs12

from tidegate_runtime.files import decode_text
from tidegate_wire.errors import ConfigError
from tidegate_wire.extras import install_command

FILE_BYTES_MAX: Final = 4 * 1024 * 1024
"""A bundle of all public CAs takes a tenth of this."""

_ENTRY: Final = re.compile(r"((?:\\.|[^\\=:\s])*)\s*[=:]?\s*(.*)", re.DOTALL)
_ESCAPE: Final = re.compile(r"\\(u[0-9a-fA-F]{4}|.)", re.DOTALL)
_ESCAPED: Final = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}
_JAAS_OPTION: Final = re.compile(r"""([\w.$-]+)\s*=\s*(?:"((?:\\.|[^"\\])*)"|'((?:\\.|[^'\\])*)'|([^\s;"']+))""")
_PROVIDED: Final = re.compile(r"\$\{(env|file):(?:([^}]*):)?([^}:]+)\}")
_LIBRDKAFKA_ENTRY: Final = re.compile(r"^[ \t]*([\w.]+)[ \t]*=(.*)$", re.MULTILINE)
_LIBRDKAFKA_KEY: Final = re.compile(
    r"metadata\.broker\.list|sasl\.(mechanisms|username|password)|ssl\.(ca|certificate|key)\.(location|pem)"
    r"|sasl\.oauthbearer\.(method|client\.id|client\.secret|extensions)"
)
"""Keys that the Java client does not have."""
_JAVA_KEY: Final = re.compile(
    r"sasl\.(jaas|login|oauthbearer\.client\.credentials)\..*|ssl\.truststore\..*|config\.providers"
    r"|ssl\.keystore\.(type|key|certificate\.chain)"
)
"""Keys that librdkafka does not have."""
_WITHOUT_BACKSLASHES: Final = (".pem", ".url", ".servers")
"""No valid value of these keys has a backslash, so one that is there is Java's escape in any file."""
TRUST_FILE_KEYS: Final = ("ssl.truststore.location", "ssl.ca.location")
IDENTITY_FILE_KEYS: Final = ("ssl.keystore.location", "ssl.certificate.location", "ssl.key.location")
GROUP_PREFIX_KEY: Final = "tidegate.group.prefix"
"""Tidegate's own key: the start of the group names that this login may use. A sink's default group starts with it."""
_PEM_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_JKS_MAGIC: Final = bytes.fromhex("feedfeed")
_JKS_KEY_ENTRY: Final = 1
_SHA1_BYTES: Final = 20


def read_bytes(path: Path) -> bytes:
    """A small file's content.

    Raises:
        ConfigError: it can't be read, or is not small.
    """
    try:
        with Path(path).open("rb") as stream:
            content = stream.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"{path} can't be read: {error.strerror}") from error
    if len(content) > FILE_BYTES_MAX:
        raise ConfigError(f"{path} is larger than {FILE_BYTES_MAX} bytes: is it the right file?")
    return content


def read_text(path: Path) -> str:
    """A small file's text, as editors save it, or in Latin-1 as Java does."""
    content = read_bytes(path)
    try:
        return decode_text(content, source=str(path))
    except ConfigError:
        return content.decode("latin-1")


def parse_properties(text: str) -> dict[str, str]:
    """Keys and values of a properties file; values are trimmed, as Kafka does."""
    properties = {}
    entry = ""
    for indented in [*re.split(r"\r\n|\r|\n", text), ""]:
        line = indented.lstrip()
        if not entry and line.startswith(("#", "!")):
            continue
        entry += line
        if (len(line) - len(line.rstrip("\\"))) % 2:
            entry = entry[:-1]
        elif entry and (match := _ENTRY.fullmatch(entry)):
            properties[_unescape(match[1])] = _unescape(match[2]).strip()
            entry = ""
    return properties


@dataclass(frozen=True, slots=True)
class ClientProperties:
    """A client.properties of the Java client or of librdkafka, and the files that it refers to."""

    path: Path
    values: Mapping[str, str] = field(repr=False)

    @classmethod
    def read(cls, path: Path) -> ClientProperties:
        """Read a file, and detect its dialect from its keys: a backslash is an escape in Java, but not in librdkafka.

        Raises:
            ConfigError: the file can't be read.
        """
        text = read_text(path)
        values = parse_properties(text)
        literal = {key: value.strip() for key, value in _LIBRDKAFKA_ENTRY.findall(text.replace("\r", "\n"))}
        if any(map(_LIBRDKAFKA_KEY.fullmatch, literal)) and not any(map(_JAVA_KEY.fullmatch, literal)):
            values |= {key: value for key, value in literal.items() if not key.endswith(_WITHOUT_BACKSLASHES)}
        return cls(path, values)

    def get(self, *keys: str) -> str:
        """The value of the first key that has one, with `${env:NAME}` and `${file:PATH:KEY}` filled in (KIP-297).

        Raises:
            ConfigError: a variable or a file that the value refers to is missing.
        """
        return _PROVIDED.sub(self._provide, next((self.values[key] for key in keys if self.values.get(key)), ""))

    def files(self, name: str) -> list[Path]:
        """The files to read for a path in the properties: a service's copies of them, or else the originals."""
        if copies := self.copies(name):
            return copies
        return _files_in(Path(name)) if Path(name).exists() else self.original_files(name)

    def copies(self, name: str) -> list[Path]:
        """The copies of a path's files that lie next to the properties, if there are any."""
        return sorted(self.path.parent.glob(self.credential_name(name, "*")))

    def original_files(self, name: str) -> list[Path]:
        """The files that a path stands for; a relative path starts at the folder of the properties."""
        return _files_in(self.path.parent / name)

    def file_names(self) -> list[str]:
        """All paths in the properties, as they are written, except those that come from a variable or another file."""
        stores = [self.values.get(key, "") for key in (*TRUST_FILE_KEYS, *IDENTITY_FILE_KEYS)]
        provided = [
            path for text in self.values.values() for kind, path, _ in _PROVIDED.findall(text) if kind == "file"
        ]
        return [name for name in (*stores, *provided) if name not in ("", "probe") and not _PROVIDED.search(name)]

    @staticmethod
    def credential_name(name: str, number: int | str) -> str:
        """The name under which systemd copies a file of this path next to a service's copy of the properties."""
        return f"client_file_{hashlib.sha256(name.encode()).hexdigest()[:12]}_{number}"

    def _provide(self, match: re.Match[str]) -> str:
        provider, path, key = match.groups()
        if provider == "file" and (not path or len(files := self.files(path)) != 1):
            raise ConfigError(f"{match[0]} does not refer to one file")
        values = os.environ if provider == "env" else parse_properties(read_text(files[0]))
        if key not in values:
            raise ConfigError(f"{match[0]} is not set")
        return values[key]


def _files_in(path: Path) -> list[Path]:
    """Return the files at a path. librdkafka also accepts a folder of CA certificates."""
    return sorted(one for one in path.iterdir() if one.is_file()) if path.is_dir() else [path]


def jaas_options(line: str) -> dict[str, str]:
    """The options of `sasl.jaas.config`: `SomeLoginModule required username="anna" password='...';`."""
    return {name: _unescape("".join(values)) for name, *values in _JAAS_OPTION.findall(line)}


def _unescape(text: str) -> str:
    plain = _ESCAPE.sub(lambda m: chr(int(m[1][1:], 16)) if len(m[1]) > 1 else _ESCAPED.get(m[1], m[1]), text)
    return plain.encode("utf-16", "surrogatepass").decode("utf-16", "replace")  # Java writes pairs beyond U+FFFF


@dataclass(frozen=True, slots=True)
class KeyStore:
    """Certificates and an optional key. The files are read on every use, so that renewals take effect."""

    sources: tuple[Path | str, ...] = field(repr=False)
    """Files in PEM, JKS or PKCS #12, told apart by their content; or PEM as text."""
    password: str = field(default="", repr=False)
    key_password: str = field(default="", repr=False)
    """The key's password, if it differs from the store's."""

    def certificates(self) -> str:
        """Return the certificates as PEM, starting with the one that belongs to the key.

        Raises:
            ConfigError: a file can't be read, the password does not open it, or there is no certificate.
        """
        return self._blocks("CERTIFICATE")

    def key(self) -> str:
        """Return the key as PEM. An encrypted PEM key stays encrypted. Raises like `certificates`."""
        return self._blocks("PRIVATE KEY")

    def _blocks(self, kind: str) -> str:
        text = "".join(source if isinstance(source, str) else self._as_pem(source) for source in self.sources)
        found = "".join(_pem(label, body) for label, body in _PEM_BLOCK.findall(text) if label.endswith(kind))
        if not found:
            where = ", ".join("the PEM text" if isinstance(one, str) else str(one) for one in self.sources)
            raise ConfigError(f"{where} holds no {kind.lower()} in PEM, JKS or PKCS #12")
        return found

    def _as_pem(self, path: Path) -> str:
        content = read_bytes(path)
        try:
            if content.startswith(_JKS_MAGIC):
                return _from_jks(content, self.key_password or self.password)
            if content.startswith(b"\x30") and b"-----BEGIN" not in content:
                return _from_pkcs12(content, self.password)
        except ModuleNotFoundError as error:
            raise ConfigError(f"{path} is PKCS #12, which needs cryptography: {install_command('pki')}") from error
        except (ValueError, IndexError) as error:
            raise ConfigError(f"{path} can't be opened: the password is wrong, or the file is damaged") from error
        return content.decode("ascii", "replace")


def _pem(label: str, body: str | bytes) -> str:
    if isinstance(body, bytes):
        body = base64.b64encode(body).decode()
    if ":" not in body:  # a block with headers must keep its line breaks
        body = "\n".join(re.findall(r".{1,64}", "".join(body.split())))
    return f"-----BEGIN {label}-----\n{body.strip()}\n-----END {label}-----\n"


def _from_pkcs12(content: bytes, password: str) -> str:
    with warnings.catch_warnings(action="ignore"):  # warnings about old CAs' encodings
        key, own, others = pkcs12.load_key_and_certificates(content, password.encode() or None)
    blocks = [one.public_bytes(forms.Encoding.PEM) for one in (own, *others) if one is not None]
    if key is not None:
        blocks.append(key.private_bytes(forms.Encoding.PEM, forms.PrivateFormat.PKCS8, forms.NoEncryption()))
    return b"".join(blocks).decode()


def _from_jks(content: bytes, password: str) -> str:
    stream = io.BytesIO(content[8:])  # after magic and version

    def take(size_bytes: int) -> bytes:
        taken = stream.read(size_bytes)
        if len(taken) < size_bytes:
            raise ValueError("it ends early")
        return taken

    def number(size_bytes: int) -> int:
        return int.from_bytes(take(size_bytes))

    def certificate() -> str:
        take(number(2))  # "X.509"
        return _pem("CERTIFICATE", take(number(4)))

    own, trusted = "", ""
    for _ in range(number(4)):
        kind = number(4)
        take(number(2) + 8)  # alias and date
        if kind == _JKS_KEY_ENTRY:
            key, chain = take(number(4)), "".join(certificate() for _ in range(number(4)))
            own = own or chain + _pem("PRIVATE KEY", _jks_key(key, password))
        else:
            trusted += certificate()
    return own + trusted


def _jks_key(der: bytes, password: str) -> bytes:
    """The key in an EncryptedPrivateKeyInfo of JKS: a salt, the key XOR a chain of SHA-1 digests, and a check."""

    def content_at(at: int) -> int:
        return at + 2 + (der[at + 1] & 0x7F if der[at + 1] & 0x80 else 0)

    algorithm = content_at(0)
    protected = der[content_at(content_at(algorithm) + der[algorithm + 1]) :]
    digest, hidden, check = protected[:_SHA1_BYTES], protected[_SHA1_BYTES:-_SHA1_BYTES], protected[-_SHA1_BYTES:]
    secret, pad = password.encode("utf-16-be"), b""
    while len(pad) < len(hidden):
        digest = hashlib.sha1(secret + digest).digest()
        pad += digest
    key = bytes(a ^ b for a, b in zip(hidden, pad, strict=False))
    if hashlib.sha1(secret + key).digest() != check:
        raise ValueError("another password")
    return key
