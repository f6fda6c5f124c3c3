"""Moves a machine's services to the version that a package has just installed."""

import asyncio
import subprocess
import sysconfig
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from tidegate_admin.components import ComponentName, component_named
from tidegate_admin.install import remote_upgrades
from tidegate_admin.install.installation import Installation
from tidegate_admin.killed import check_not_killed
from tidegate_admin.service_names import ServiceName, installed_services
from tidegate_admin.settings.loading import variable_for
from tidegate_admin.settings.models import settings_model
from tidegate_edge.upgrade.installer import State
from tidegate_runtime.files import read_text, replace_file
from tidegate_runtime.former_settings import FORMER_SETTINGS
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import RefusedError, TidegateError
lazy from tidegate.kafka_admin import KafkaAdmin
lazy from tidegate.kafka_admin.health import until_healthy
lazy from tidegate_admin.install.server import migration

_HEALTHY_WITHIN_S: Final = 90.0
"""How long a core node's restart waits for the other nodes, one of which may just have been upgraded."""

_UNITS: Final = Path("/etc/systemd/system")
_PROGRAM_OF_PIP: Final = "/opt/tidegate/bin/tidegate"


async def upgrade_services() -> AsyncIterator[str]:
    """Rewrite the installed units, and restart the running services: the core node first. Yields progress lines.

    A service whose settings this version rejects keeps running, and so does a node that the cluster can't spare.
    During `tidegate site upgrade`, the installer restarts the edge, because it has to watch the start.

    Raises:
        RefusedError: a service that was running does not run on this version. All others have been handled.
    """
    failures = []
    _leave_pip()
    is_remote = State.read().is_open
    if remote_upgrades.is_edge_package() and not is_remote:
        remote_upgrades.set_up()
    for service in installed_services(Path("/")):
        unit = f"tidegate-{service}"
        if not _is_installed(_UNITS / f"{unit}.service"):
            continue
        state = _systemctl("is-active", unit)
        is_running = state in {"active", "activating", "reloading"}
        try:
            installation = _rewrite_unit(service)
            _check_variables(service.component, unit)
            if state == "active" and service.component == "core" and (problem := await wait_until_spare(installation)):
                yield f"warning: {unit} was not restarted, because the cluster is not healthy: {problem}"
                yield f"hint: once `sudo tidegate cluster health` prints healthy, run: sudo systemctl restart {unit}"
            elif is_running and not is_remote:
                yield f"restarting {unit}"
                _restart(unit)
        except (TidegateError, OSError) as error:
            yield f"{'error' if is_running else 'warning'}: {unit}: {error}"
            if hint := getattr(error, "hint", None):
                yield f"hint: {hint}"
            if is_running:
                failures.append(unit)
    _systemctl("daemon-reload")
    if not failures and _systemctl("is-active", "tidegate-bridge") == "active":
        for notice in await asyncio.to_thread(migration.migrate_gateway, Path("/")):
            yield f"{notice.kind}: {notice.text}"
    if failures:
        raise RefusedError(
            f"this version is installed, but these services don't run on it: {', '.join(failures)}",
            hint="correct the cause or stop the service, and then run: sudo dpkg --configure --pending",
        )


def _is_installed(unit: Path) -> bool:
    """A link is a masked unit, or one that the operator keeps elsewhere."""
    return unit.is_file() and not unit.is_symlink()


def _leave_pip() -> None:
    """Make the units that are no component's, such as the backup's, run this installation."""
    program = str(Path(sysconfig.get_path("scripts")) / "tidegate")
    of_components = {f"tidegate-{service}" for service in installed_services(Path("/"))}
    for unit in filter(_is_installed, _UNITS.glob("tidegate-*.service")):
        if unit.stem not in of_components and _PROGRAM_OF_PIP in (text := read_text(unit)):
            replace_file(unit, text.replace(_PROGRAM_OF_PIP, program).encode(), mode=0o644)


def _rewrite_unit(service: ServiceName) -> Installation:
    model = settings_model(component_named(ComponentName(service.component)))
    installation = Installation(service.component, model, Path("/"), instance=service.instance)
    installation.install(read_text(installation.config), gives_groups=False)
    return installation


def _check_variables(component: str, unit: str) -> None:
    """Raise `RefusedError` if the unit sets a variable by a former name, with which the service would not start."""
    _systemctl("daemon-reload")
    names = {one.lstrip('"').partition("=")[0] for one in _systemctl("show", "-P", "Environment", unit).split()}
    for former, name in FORMER_SETTINGS.get(component, {}).items():
        if (variable := variable_for(component, former)) in names:
            raise RefusedError(
                f"{variable} is now called {variable_for(component, name)}", hint=f"rename it in the unit {unit}"
            )


async def wait_until_spare(node: Installation, timeout_s: float = _HEALTHY_WITHIN_S) -> str | None:
    """Wait until the cluster can spare this node. If that takes too long, return the reason."""
    # The edge's package has no Kafka client.
    settings = dict(node.settings())
    identity = TlsIdentity.of(settings["tls_certificate"], settings["tls_key"], settings["tls_authorities"])
    address = settings["advertise"] or settings["listen"]
    problem = f"{address} does not answer"
    try:
        async with (
            asyncio.timeout(timeout_s),
            KafkaAdmin(address, login=Login.from_settings({}, identity)) as admin,
        ):
            async for line in until_healthy(admin):
                problem = line.removeprefix("waiting: ")
    except TimeoutError:
        return problem
    except TidegateError as error:
        return str(error)
    return None


def _systemctl(*words: str) -> str:
    """Run systemctl, and return its output. In an image that is not booted, do nothing."""
    return _run("systemctl", *words).stdout.strip() if Path("/run/systemd/system").is_dir() else ""


def _restart(unit: str) -> None:
    """Restart through Debian's wrapper, which obeys the machine's policy-rc.d."""
    _systemctl("daemon-reload")
    if _run("deb-systemd-invoke", "restart", f"{unit}.service").returncode or _systemctl("is-active", unit) != "active":
        raise RefusedError("it does not start", hint=f"journalctl -u {unit} -n 20")


def _run(*command: str) -> subprocess.CompletedProcess[str]:
    """The exit code is an answer, as that of `systemctl is-active` is. A killed program has given none."""
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    check_not_killed(command[0], done.returncode)
    return done
