"""Describes a missing permission, and builds the `tidegate acl add` command that grants it."""

import shlex
from typing import Final, NamedTuple

from tidegate_runtime.kafka_client.login import Login


class Right(NamedTuple):
    """Operations on streams and a consumer group, or on the cluster if neither is given."""

    operations: str
    """The operations, as `--allow` takes them."""
    streams: tuple[str, ...] = ()
    group: str | None = None

    def __str__(self) -> str:
        resources = [f"the stream {stream}" for stream in self.streams]
        resources += [] if self.group is None else [f"the group {self.group}"]
        return f"{self.operations.replace(',', ' and ')} {' and '.join(resources) or 'the cluster'}"

    def options(self) -> list[str]:
        """The options of `tidegate acl add` that grant it."""
        resources = [word for stream in self.streams for word in ("--stream", stream)]
        resources += [] if self.group is None else ["--group", self.group]
        return ["--allow", self.operations, *(resources or ["--cluster"])]


DESCRIBE_CLUSTER: Final = Right("describe")
ALTER_CLUSTER: Final = Right("alter")


def principal(login: Login) -> str:
    """The name that ACLs use for this client, without `User:`."""
    return login.name() or "ANONYMOUS"


def grant_hint(login: Login, core: str, options: list[str]) -> str:
    """What to do about a missing right; `options` are those of `tidegate acl add` that grant it."""
    command = shlex.join(["tidegate", "acl", "add", principal(login), *options, "--core", core])
    certificate = None if login.mechanism else login.certificate()
    if certificate is not None and certificate.role == "edge":
        return (
            f"this is the certificate of the site {certificate.name}, which has no rights at the core: use one of your "
            f"own (`tidegate pki issue`). If the site is to have this right, an administrator can run: {command}"
        )
    return f"an administrator can run: {command}"
