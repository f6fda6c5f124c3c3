"""Checks the login to an existing Kafka cluster, and copies it to where the bridge's service can read it."""

import asyncio
from pathlib import Path

from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.install.preflight import UNCHANGED, check_resolves
from tidegate_admin.install.rollback import Rollback
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.files import replace_file
from tidegate_runtime.kafka_client.client_files import ClientProperties, read_bytes
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.errors import ConfigError


def check_kafka(client_properties: Path) -> None:
    """Log in to the cluster as the bridge will.

    Raises:
        ConfigError: a service can't use the file.
        UnreachableError, RefusedError: the cluster does not answer, or rejects the login.
    """
    login, values = Login.from_properties(client_properties), ClientProperties.read(client_properties).values
    if any("${env:" in value for value in values.values()) or (login.mechanism and not login.password):
        raise ConfigError(
            f"{client_properties} depends on an environment variable, which a service does not have; {UNCHANGED}",
            hint="write the value into the file, or refer to another file with ${file:PATH:KEY}",
        )
    try:
        first, *others = Address.parse_list(login.core)
    except AddressError as error:
        raise ConfigError(f"{client_properties}: bootstrap.servers: {error}; {UNCHANGED}") from error
    if not others:
        check_resolves(first.host)

    async def log_in() -> None:
        async with KafkaAdmin(login.core, login=login) as admin:
            await admin.describe_cluster()

    asyncio.run(log_in())


def copy_properties(source: Path, target: Path, rollback: Rollback) -> None:
    """Copy a client.properties and the files that it refers to, under the names by which Tidegate finds such copies."""
    properties = ClientProperties.read(source)
    files = {target: read_bytes(source)} | {
        target.with_name(properties.credential_name(name, number)): read_bytes(path)
        for name in properties.file_names()
        for number, path in enumerate(properties.files(name))
    }
    outdated = set(target.parent.glob("client_file_*")) - files.keys()
    rollback.protect(target.parent, *files, *outdated)
    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    for path, content in files.items():
        replace_file(path, content, mode=0o600)
    for path in outdated:
        path.unlink()
