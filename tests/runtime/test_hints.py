"""In a container, no message recommends sudo, systemd or apt."""

import ast
import json
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from tidegate_admin.observe.doctor.findings import Finding, failed
from tidegate_admin.recovery.backup.last import LastBackup
from tidegate_admin.recovery.backup.report import BackupReport
from tidegate_runtime.hints import reworded

REPOSITORY = Path(__file__).parents[2]
ENGINES = ("compose", "kubernetes", "yes")
WRONG = re.compile(r"\b(sudo|systemctl|journalctl|timedatectl|apt|dpkg|at every boot|systemd (service|is not))\b")
NEVER_IN_A_CONTAINER = {
    "tidegate_runtime/hints.py": "",
    "tidegate_admin/install/upgrade.py": "",  # the Debian package runs it
    "tidegate_edge/upgrade/installer.py": "",  # only an edge from the package upgrades itself
    "tidegate_wire/extras.py": "sudo",  # it has its own hints for an image
    "tidegate_admin/install/systemd.py": "systemctl name",
    "tidegate_admin/recovery/backup/drill/isolation.py": "sudo",  # these are for a drill in namespaces
    "tidegate_admin/observe/doctor/checks.py": "run doctor with sudo",  # the service runs as another user
    "tidegate_admin/observe/doctor/start.py": "systemctl edit",
    "tidegate_cli/commands/machine.py": "sudo name ...",  # TIDEGATE_ROOT is not /
}
"""By file, a part of the messages that are exempt."""


def texts_in(node):
    """Yield all strings except docstrings, with a typical value for each field of an f-string."""
    if isinstance(node, ast.keyword) and node.arg == "packages":
        return
    if isinstance(node, ast.JoinedStr):
        text = "".join(one.value if isinstance(one, ast.Constant) else "name" for one in node.values)
        yield text.replace("-u name", "-u tidegate-name").replace("apt install name", "apt install postgresql")
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from texts_in(child)


@cache
def messages():
    found = []
    for package in REPOSITORY.glob("*/tidegate*/__init__.py"):
        for file in package.parent.rglob("*.py"):
            if WRONG.search(source := file.read_text(encoding="utf-8")):
                exempt = NEVER_IN_A_CONTAINER.get(file.relative_to(package.parents[1]).as_posix(), "\0")
                found += [one for one in texts_in(ast.parse(source)) if " " in one and exempt not in one]
    return [one for one in found if WRONG.search(one)]


@pytest.fixture(autouse=True)
def _in_a_container(monkeypatch):
    monkeypatch.setenv("TIDEGATE_CONTAINER", "compose")
    monkeypatch.setenv("TIDEGATE_ROOT", "/volume")
    monkeypatch.setenv("TIDEGATE_WORKLOAD", "-n iot deploy/tidegate")


@pytest.mark.parametrize("engine", ENGINES)
def test_every_message_in_the_source_suits_a_container(engine, monkeypatch):
    monkeypatch.setenv("TIDEGATE_CONTAINER", engine)
    shown = list(map(reworded, messages()))
    assert len(shown) > 80
    wrong = [line for one in shown for line in one.splitlines() if WRONG.search(line)]
    assert not wrong, "put the command in backticks, or add a rule to tidegate_runtime/hints.py:\n" + "\n".join(wrong)
    assert list(map(reworded, shown)) == shown, "a message may be reworded twice"


def test_nothing_changes_outside_a_container(monkeypatch):
    monkeypatch.delenv("TIDEGATE_CONTAINER")
    assert list(map(reworded, messages())) == messages()


@pytest.mark.parametrize(
    "texts",
    [
        (
            "journalctl -u tidegate-bridge -u tidegate-core -n 40",
            "docker compose logs --tail 40 bridge core",
            "kubectl logs -n iot deploy/tidegate --all-containers --prefix --tail 40",
            "see the log of the bridge and core services",
        ),
        (
            "run `sudo systemctl restart tidegate-core`, and wait",
            "run `docker compose restart core`, and wait",
            "run `kubectl rollout restart -n iot deploy/tidegate`, and wait",
            "restart the core service, and wait",
        ),
        (
            "On its machine, run `sudo tidegate alarms test --config /etc/tidegate/alarms.toml`.",
            *["In the container admin, run `tidegate alarms test --config /volume/etc/tidegate/alarms.toml`."] * 2,
            "On its machine, run `tidegate alarms test --config /etc/tidegate/alarms.toml`.",
        ),
        (
            "At the site, run `sudo tidegate doctor edge`.",
            *["At the site, run `tidegate doctor edge` (as root, or in the edge's container)."] * 3,
        ),
        ("there is no device sudo tidegate, and no 'sudo tidegate' in /etc/tidegate/passwords",) * 4,
    ],
)
def test_each_engine_gets_its_own_commands(texts, monkeypatch):
    for engine, expected in zip(ENGINES, texts[1:], strict=True):
        monkeypatch.setenv("TIDEGATE_CONTAINER", engine)
        assert reworded(texts[0]) == expected


def test_an_alert_about_the_backup_leads_to_the_admin_container():
    (alert,) = BackupReport(last=LastBackup(failure="no disk"), is_daily=True, has_other_ca=False).alerts(0)
    assert alert.hint == "See `docker compose logs admin`, then run `tidegate server backup /backups`."


def test_a_site_words_its_own_findings():
    remedy = "sudo tidegate edge install"
    assert failed("service", "", remedy).remedy == "tidegate edge install"
    assert Finding.from_dict({"remedy": remedy}).remedy == remedy


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=False)


def test_the_help_and_errors_are_reworded(tmp_path):
    assert "\n    tidegate server backup /backups\n" in python("-m", "tidegate", "server", "--help").stdout
    refusal = python("-m", "tidegate", "server", "backup-changes", "--root", tmp_path).stderr
    assert "hint: run `tidegate server backup /backups`" in refusal


def test_a_log_line_keeps_its_data():
    program = (
        "from tidegate_runtime.observability.logs import *; configure_logs(LogSettings());"
        "structlog.get_logger().warning('test', hint='sudo tidegate status', device='sudo tidegate status')"
    )
    line = json.loads(python("-c", program).stderr)
    assert (line["hint"], line["device"]) == ("tidegate status", "sudo tidegate status")
