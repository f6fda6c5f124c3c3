"""Signs the certificate of one new core node or bridge, and then exits.

The machine makes its own key, so the CA can sign only once the machine has run `tidegate server join`. Until then, this
process waits where the CA's folder is. It listens on no port: it fetches the machine's application from a bridge.
"""

import os
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, cast

from cryptography.hazmat.primitives.serialization import load_pem_public_key

from tidegate_admin.fleet.sites.bridge_client import BridgeClient
from tidegate_admin.fleet.sites.sync import ORDER_S
from tidegate_admin.install.server.invitation import is_newest
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.changes import keep_changes
from tidegate_admin.trust.ca import authority as pki
from tidegate_admin.trust.ca.bridge_addresses import BridgeAddresses
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.contexts.store import ContextFile
from tidegate_admin.trust.server.token import ServerToken
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import NEW_SERVER_TOKEN
from tidegate_runtime.enrolment.signing import PublicKey, Statement, fingerprint, pem, read_pem
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.identity import TlsTrust
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError

CERTIFICATE_DAYS: Final = 365
_PART_CHARS: Final = 2_500
"""JSON may double a part's length, and the request also holds two statements."""
_RETRY_S: Final = 1.0


class ServerSigner:
    """Waits for the application that belongs to one token."""

    def __init__(self, directory: Path, token: ServerToken) -> None:
        """Load the CA's key, so that its drive can be removed afterwards. Raises `ConfigError` if it is missing."""
        self._directory, self._token = directory, token
        self._authority = pki.read_authority(directory)
        authorities = CaFolder(directory).ca.certificate
        self._bridge = BridgeClient([Address.parse(token.statement.join)], TlsTrust(authorities).client_context(), ())
        self._common = {
            "authorities": b"".join(map(pem, read_pem(authorities))).decode(),
            "site_authority": b"".join(map(pem, read_pem(pki.site_authority(directory)))).decode(),
            "join": str(BridgeAddresses.read(directory).joins[0]),
        }

    def run(self) -> None:
        """Return once the machine's certificate is at the bridge.

        Raises:
            RefusedError: the token has expired, or was revoked or replaced.
            OSError: the CA's folder can't be written.
        """
        application = self._wait_for_application()
        key = cast("PublicKey", load_pem_public_key(application["key"].encode()))
        statement = self._token.statement
        starts = datetime.fromtimestamp(statement.starts_s, UTC) + pki.CLOCK_SLACK
        certificate = pki.certify(
            self._authority,
            self._directory,
            statement.name,
            key,
            hosts=statement.hosts,
            days=CERTIFICATE_DAYS,
            starts=starts,
            role=statement.kind,
            counted_from=datetime.now(UTC),
        )
        replace_file(CaFolder(self._directory).issued(statement.name).certificate, certificate, mode=0o644)
        with suppress(ConfigError):  # the commands still work through the addresses that they had
            self._remember(Address.parse(application["address"]))
        keep_changes(ServerLayout(ContextFile.of_machine().path.parents[2]))
        fields = self._common | {"key": fingerprint(key), "certificate": certificate.decode()}
        while not self._deliver(fingerprint(key), self._token.seal("reply", fields)):
            time.sleep(_RETRY_S)

    def _wait_for_application(self) -> Mapping[str, Any]:
        while True:
            messages = self._ask("collect").get("applications")
            if not is_newest(self._directory, self._token):
                raise RefusedError("a newer token for the same host has replaced this one")
            for message in messages or ():
                if application := self._token.unseal("application", str(message)):
                    return application
            if messages is None:
                time.sleep(_RETRY_S)

    def _deliver(self, key: str, reply: str) -> bool:
        parts = [reply[start : start + _PART_CHARS] for start in range(0, len(reply), _PART_CHARS)]
        return all(
            self._ask("deliver", key=key, part=part, number=number, is_last=number == len(parts) - 1).get("is_taken")
            for number, part in enumerate(parts)
        )

    def _ask(self, what: str, **fields: object) -> Mapping[str, Any]:
        """Return the bridge's answer, or an empty one if the bridge is offline."""
        if time.time() > self._token.statement.expires_s:
            raise RefusedError("the token has expired, and no machine has joined with it", hint=NEW_SERVER_TOKEN)
        order = self._authority.state(Statement(kind="sync", expires_s=int(time.time()) + ORDER_S))
        with suppress(UnreachableError):
            return self._bridge.ask({"ask": what, "statement": order, "token": self._token.signed, **fields})
        return {}

    def _remember(self, address: Address) -> None:
        """Let the operator's commands use the new machine too, so that they work while another one is offline."""
        if self._token.statement.kind == "bridge":
            known = BridgeAddresses.read(self._directory)
            replace(known, joins=[*known.joins, address]).write(self._directory)
            return
        for file in (ContextFile.of_user(), ContextFile.of_machine()):
            for context in file.read().contexts.values():
                if (
                    context.uses_ca(self._directory)
                    and "tls_certificate" in context.login
                    and not context.covers(str(address))
                ):
                    file.save(replace(context, core=f"{context.core},{address}"), use=False)


def start_in_background(directory: Path, token: ServerToken) -> int:
    """Start a signer that outlives this command and its terminal, and return its process id.

    Raises:
        ConfigError: it does not start.
    """
    started = subprocess.run(
        [sys.executable, "-P", "-m", __name__, str(directory.absolute()), token.statement.name],
        input=token.text,  # other users can see a process's arguments, so the token is not one
        capture_output=True,
        text=True,
        start_new_session=True,
        check=False,
    )
    if started.returncode:
        reason = started.stderr.strip().rpartition("\n")[2]
        raise ConfigError(f"the signer did not start: {reason}", hint="--wait runs it in this terminal")
    return int(started.stdout)


def _main() -> None:
    """Print the signer's process id and exit, while the signer continues as a daemon."""
    try:
        signer = ServerSigner(Path(sys.argv[1]), ServerToken.parse(sys.stdin.read()))
    except (TidegateError, OSError) as error:
        sys.exit(str(error))
    if process_id := os.fork():
        sys.stdout.write(f"{process_id}\n")
        return
    nowhere = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(nowhere, descriptor)
    signer.run()


if __name__ == "__main__":
    _main()
