"""Checks a gateway's service from another of its containers, which has its files, but not its ports and limits."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tidegate_admin.install.containers.requests import Containers
from tidegate_admin.install.service_manager import is_in_containers
from tidegate_admin.observe.doctor.findings import EXIT_UNREACHABLE, Finding, failed, skipped
from tidegate_admin.observe.doctor.running import judge_running, measure_running
from tidegate_admin.observe.doctor.service import installed_root, running_service
from tidegate_admin.service_names import ServiceName
from tidegate_runtime.address import Address
from tidegate_runtime.container import VARIABLE
from tidegate_runtime.hints import log_hint, start, the_log
from tidegate_runtime.readiness import EXITED


@dataclass(frozen=True, slots=True)
class OtherContainer:
    """The container of an installed service. It has the service's name."""

    name: ServiceName
    root: Path

    def address_of(self, listen: Address) -> Address:
        """Return where this container reaches one of the service's listeners. A pod's containers share a network."""
        return listen if os.environ.get(VARIABLE) == "kubernetes" else Address(str(self.name), listen.port)

    def judge_limits(self) -> Finding:
        """Say where the limits can be checked."""
        remedy = f"run the same command in the container {self.name}"
        return skipped("ports, open files and memory", "each container has its own", remedy)

    def judge(self, metrics_listen: Address | None, *, uplink_answers: bool) -> Iterator[Finding]:
        """Report whether the service runs, and what it says of itself."""
        files, check = Containers(self.root).files(f"tidegate-{self.name}"), f"running {self.name}"
        if not files.request():
            yield failed(check, "a command has stopped it", self.name.install_command, EXIT_UNREACHABLE)
        elif not files.is_running():
            found = f"it has {status}" if (status := files.report().status).startswith(EXITED) else "it is not running"
            remedy = f"see {the_log(str(self.name), lines=20)}, then {start(str(self.name))}"
            yield failed(check, found, remedy, EXIT_UNREACHABLE)
        elif metrics_listen and (running := measure_running(self.address_of(metrics_listen))):
            yield from judge_running(running, component=str(self.name), uplink_answers=uplink_answers)
        elif metrics_listen and metrics_listen.host == "0.0.0.0":
            found = f"its process exists, but does not answer at {self.address_of(metrics_listen)}"
            yield failed(check, found, log_hint(str(self.name), lines=20), EXIT_UNREACHABLE)
        else:
            remedy = f"{self.name.install_command} --set metrics_listen=0.0.0.0:PORT"
            yield skipped(check, "its process exists, but has no metrics that this container can reach", remedy)


def other_container(component: str | None, config: Path | None) -> OtherContainer | None:
    """Return None unless `config` is installed in a gateway's volume, and its service does not run here."""
    name = ServiceName.of_config(component or "", config)
    if (root := installed_root(name, config)) and is_in_containers(root) and not running_service(component, config):
        return OtherContainer(name, root)
    return None
