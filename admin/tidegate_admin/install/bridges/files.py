"""Writes the settings and the state with which a further bridge starts.

All of it derives from the first bridge's files. So a restore, a new cluster, a new host name and a CA rotation have to
change only those. A further bridge also begins with what the first knows of the cluster and of revoked sites, and so
fails closed when the first does.
"""

import json
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tidegate_admin.install.bridges.plan import FILE_PREFIX, FurtherBridge
from tidegate_bridge.kafka.cluster_fence import cluster_file
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.sites.follower import default_copy_file
from tidegate_runtime.address import Address
from tidegate_runtime.container import is_container
from tidegate_runtime.enrolment.signing import hosts_of, pem, read_pem
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.rotations import steps_file
from tidegate_runtime.toml_text import settings_lines


@dataclass(frozen=True, slots=True)
class BridgeFiles:
    """The files of the further bridge at one port. They are in the first bridge's state directory."""

    first: BridgeSettings
    folder: Path
    port: int

    def path(self, kind: str) -> Path:
        """Return one of the files."""
        return self.folder / f"{FILE_PREFIX}{self.port}.{kind}"

    @property
    def ready_file(self) -> Path | None:
        """It is beside the first bridge's."""
        return (first := self.first.ready_file) and first.with_stem(f"{first.stem}-{self.port}")

    def remove(self) -> None:
        """Delete the files. Raises `OSError`."""
        for file in [*self.folder.glob(self.path("*").name), *filter(None, [self.ready_file])]:
            file.unlink(missing_ok=True)

    def write(self, bridge: FurtherBridge) -> Path:
        """Replace the files, and return the one with the settings. Raises `OSError` or `ConfigError`."""
        first = self.first
        self.folder.mkdir(parents=True, exist_ok=True)
        self.remove()
        own: dict[str, object] = {
            **dict.fromkeys(("further_ports", "join_listen", "shared_listen", "shared_advertise")),
            "bridge_id": bridge.name(first.name),
            "listen": bridge.listen,
            "advertise": bridge.advertise,
            "metrics_listen": bridge.metrics_listen,
            "ready_file": self.ready_file,
            "cluster_file": self._copy(cluster_file(first), "cluster.json"),
            "core_nodes_file": self._copy(first.core_nodes_file, "core-nodes.json"),
            **self._tls_settings(),
        }
        values = first.model_dump(mode="json", exclude_unset=True)
        values |= {name: value and str(value) for name, value in own.items()}
        text = settings_lines({name: value for name, value in values.items() if value is not None})
        replace_file(self.path("toml"), text.encode(), mode=0o600)
        return self.path("toml")

    def _copy(self, original: Path | None, kind: str) -> Path | None:
        if original is None:
            return None
        with suppress(FileNotFoundError):
            shutil.copyfile(original, self.path(kind))
        return self.path(kind)

    def _tls_settings(self) -> dict[str, object]:
        """The bridge sees the first one's certificate through a link, which its own renewal replaces with a file."""
        first, certificate = self.first, self.path("crt")
        if first.tls_certificate is None or first.site_authority is None:
            return {}
        certificate.symlink_to(first.tls_certificate.absolute())
        steps_file(certificate).symlink_to(steps_file(first.tls_certificate.absolute()))
        (without_key := self.path("sites-ca.crt")).write_bytes(b"".join(map(pem, read_pem(first.site_authority))))
        site_list = first.site_list_file or default_copy_file(first.tls_certificate)
        # Without the sites' progress in a CA rotation, it would send each of them to the join port after each start.
        self._copy(site_list.with_suffix(".rotation"), "sites.rotation")
        return {
            "tls_certificate": certificate,
            "site_authority": without_key,
            "site_list_file": self._copy(site_list, "sites.jsonl"),
            "join": first.join or _join_address(first, hosts_of(read_pem(first.tls_certificate)[0])),
        }


def _join_address(first: BridgeSettings, certified: tuple[str, ...]) -> Address:
    """Return where this machine reaches the first bridge. From a container, the public name may not lead back."""
    listen = Address.parse(str(first.join_listen))
    hosts = ["bridge"] if is_container() else []
    hosts += [Address.parse(first.advertise).host] if first.advertise else []
    return Address(next((one for one in (*hosts, *certified) if one in certified), listen.host), listen.port)


def read_started(file: Path | None) -> dict[str, int]:
    """Return the port of each further bridge that has ever been started here, by its name."""
    with suppress(OSError, ValueError, TypeError, AttributeError):
        ports: Mapping[str, Any] = json.loads(file.read_bytes()) if file else {}
        return {name: int(port) for name, port in ports.items()}
    return {}


def write_started(file: Path, ports: Mapping[str, int]) -> None:
    """The reverse of `read_started`. Raises `OSError`."""
    file.parent.mkdir(parents=True, exist_ok=True)
    replace_file(file, json.dumps(ports).encode(), mode=0o644)
