"""In a container, no message recommends sudo, systemd or apt."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest
import typer

from tidegate_admin.observe.doctor.findings import Finding
from tidegate_admin.recovery.backup.last import LastBackup
from tidegate_admin.recovery.backup.not_repeated import NAME, commands_between, note_command
from tidegate_admin.recovery.backup.report import BackupReport
from tidegate_cli.commands import make_app
from tidegate_runtime import hints

REPOSITORY = Path(__file__).parents[2]
ENGINES = ("compose", "kubernetes", "yes")
WRONG = re.compile(r"\b(sudo|systemctl|journalctl|timedatectl|apt|dpkg|at every boot|systemd (service|is not))\b")
EXEMPT = {
    "tidegate_runtime/hints.py": "",
    "tidegate_admin/install/upgrade.py": "",  # the Debian package runs it
    "tidegate_edge/upgrade/installer.py": "",  # only an edge from the package upgrades itself
    "tidegate_wire/extras.py": "^sudo",  # it has its own hints for an image
    "tidegate_wire/uplink/upgrade.py": "an apt repository",  # it describes a site that is no container
    "tidegate_admin/install/systemd.py": "^(systemctl|journalctl -u) name",  # systemctl has failed
    "tidegate_admin/recovery/backup/drill/isolation.py": "sudo",  # these are for a drill in namespaces
    "tidegate_admin/recovery/backup/not_repeated.py": "^`sudo $",  # the format of the file
    "tidegate_admin/observe/doctor/checks.py": "run doctor with sudo",  # the service runs as another user
    "tidegate_admin/observe/doctor/start.py": "systemctl edit",
    "tidegate_cli/commands/reference.py": "sudo tidegate status",  # a page of the manual
}
"""By file, a pattern for the texts that no container shows as advice."""


def texts_in(node):
    """Yield all strings, except docstrings and the wordings that are only for the packages."""
    if isinstance(node, ast.keyword) and node.arg == "packages":
        return
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "name" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
        return
    elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return
    for child in ast.iter_child_nodes(node):
        if not (isinstance(node, ast.JoinedStr) and isinstance(child, ast.Constant)):
            yield from texts_in(child)


def wrong_texts(source):
    texts = (text.replace("{sudo}", "") for text in texts_in(ast.parse(source)))
    return [line for text in texts if " " in text for line in text.splitlines() if WRONG.search(line)]


def test_no_message_spells_out_a_command_that_a_container_lacks():
    wrong = {}
    for package in REPOSITORY.glob("*/tidegate*/__init__.py"):
        for file in package.parent.rglob("*.py"):
            if WRONG.search(source := file.read_text(encoding="utf-8")):
                wrong[file.relative_to(package.parents[1]).as_posix()] = wrong_texts(source)
    for name, pattern in EXEMPT.items():
        assert wrong[name], f"{name} needs no exemption"
        wrong[name] = [text for text in wrong[name] if not re.search(pattern, text)]
    assert not {name: texts for name, texts in wrong.items() if texts}, "use an action of tidegate_runtime/hints.py"


@pytest.mark.parametrize(
    ("source", "is_wrong"),
    [
        ('say("run `sudo tidegate status`")', True),
        ('say(f"see `journalctl -u {unit}`")', True),
        ("say(f\"run `{as_root('systemctl stop x')}`\")", True),
        ('by_platform(packages="", container="run apt update")', True),
        ('by_platform(packages="run apt update", container="")', False),
    ],
)
def test_the_search_finds_such_a_message(source, is_wrong):
    assert bool(wrong_texts(source)) == is_wrong


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=False, cwd=REPOSITORY)


def test_no_action_is_worded_during_an_import():
    """Such a text would keep the wording of the fork server, or of the first test that imports it."""
    program = (
        "from tidegate_runtime import hints; hints.is_container = lambda: 1 / 0;"
        "from tests.support.forking.server import preload; preload()"
    )
    assert python("-c", program).stderr == ""


@pytest.fixture(autouse=True)
def _in_a_container(monkeypatch):
    monkeypatch.setenv("TIDEGATE_CONTAINER", "compose")
    monkeypatch.setenv("TIDEGATE_ROOT", "/volume")
    monkeypatch.setenv("TIDEGATE_WORKLOAD", "-n iot deploy/tidegate")


WORDINGS = {
    lambda: hints.log_hint("bridge", "core", lines=40): (
        "journalctl -u tidegate-bridge -u tidegate-core -n 40",
        "docker compose logs --tail 40 bridge core",
        "kubectl logs -n iot deploy/tidegate --all-containers --prefix --tail 40",
        "see the log of the bridge and core services",
    ),
    lambda: hints.read_log("sink-a;b"): (
        "run `journalctl -u 'tidegate-sink-a;b'`",
        "run `docker compose logs 'sink-a;b'`",
        "run `kubectl logs -n iot deploy/tidegate -c 'sink-a;b'`",
        "read the log of the sink-a;b service",
    ),
    lambda: hints.the_log("edge"): ("`journalctl -u tidegate-edge`", *["the log of the edge service"] * 3),
    lambda: hints.start("bridge"): (
        "run `systemctl start tidegate-bridge`",
        "run `docker compose start bridge`",
        "run `kubectl rollout restart -n iot deploy/tidegate`",
        "start the bridge service",
    ),
    lambda: hints.restart("core"): (
        "run `sudo systemctl restart tidegate-core`",
        "run `docker compose restart core`",
        "run `kubectl rollout restart -n iot deploy/tidegate`",
        "restart the core service",
    ),
    lambda: hints.stop_each("bridge"): (
        "stop each with `sudo systemctl stop tidegate-bridge`",
        "stop each with `docker compose stop bridge`",
        "stop each with `tidegate bridge uninstall`",
        "stop the bridge service",
    ),
    lambda: f"{hints.where_services_are_managed()}, {hints.check_running('core')}": (
        "On its machine, run `systemctl status tidegate-core`",
        "In the folder of compose.yaml, run `docker compose ps --all core`",
        "With access to Kubernetes, run `kubectl logs -n iot deploy/tidegate -c core`",
        "On its machine, check that the core service runs",
    ),
    lambda: f"{hints.where_tidegate_runs()}, see {hints.settings_folder()}": (
        "On its machine, see /etc/tidegate",
        *["In the container admin, see /volume/etc/tidegate"] * 2,
        "On its machine, see /etc/tidegate",
    ),
    lambda: hints.backup_command(daily=True): (
        "sudo tidegate server backup FOLDER --daily",
        *["tidegate server backup /backups"] * 2,
        "tidegate server backup FOLDER --daily",
    ),
    hints.restore_command: (
        "sudo tidegate server restore FOLDER",
        *["tidegate server restore /backups"] * 2,
        "tidegate server restore FOLDER",
    ),
    hints.run_site_doctor: (
        "run `sudo tidegate doctor edge`",
        *["run `tidegate doctor edge` (as root, or in the edge's container)"] * 3,
    ),
    hints.set_clock: ("sudo timedatectl set-ntp true", *["switch on NTP on the container's host"] * 3),
}
"""For the packages, and then for each of `ENGINES`."""


@pytest.mark.parametrize(("action", "wordings"), WORDINGS.items(), ids=[texts[0] for texts in WORDINGS.values()])
def test_each_platform_gets_its_own_commands(action, wordings, monkeypatch):
    for engine, expected in zip(("", *ENGINES), wordings, strict=True):
        monkeypatch.setenv("TIDEGATE_CONTAINER", engine)
        assert action() == expected


def test_kubernetes_without_the_name_of_its_workload_is_an_unknown_container(monkeypatch):
    monkeypatch.setenv("TIDEGATE_CONTAINER", "kubernetes")
    monkeypatch.delenv("TIDEGATE_WORKLOAD")
    assert hints.restart("core") == "restart the core service"


USERS_PLACEHOLDERS = {"host"}
"""The help describes these, so they are not filled in."""


def contexts_of(command, parent=None):
    yield (context := command.context_class(command, parent=parent, info_name=command.name))
    for subcommand in getattr(command, "commands", {}).values():
        yield from contexts_of(subcommand, context)


@pytest.mark.parametrize("engine", ["compose", "yes"])
def test_the_help_of_every_command_suits_a_container(engine, monkeypatch):
    monkeypatch.setenv("TIDEGATE_CONTAINER", engine)
    contexts = list(contexts_of(typer.main.get_command(make_app())))
    text = "\n".join(context.get_help() for context in contexts)
    assert "\n    tidegate server install --host gw.example.com\n" in text
    assert ("\n    docker compose run --rm drill\n" in text) == (engine == "compose")
    assert not WRONG.findall(text)
    descriptions = " ".join(f"{context.command.help} {context.command.short_help}" for context in contexts)
    assert set(re.findall(r"\{(\w+)\}", descriptions)) <= USERS_PLACEHOLDERS


def test_an_alert_about_the_backup_leads_to_the_admin_container():
    (alert,) = BackupReport(last=LastBackup(failure="no disk"), is_daily=True, has_other_ca=False).alerts(0)
    assert alert.hint == "See `docker compose logs admin`, then run `tidegate server backup /backups`."


def test_a_site_words_its_own_findings():
    remedy = "sudo tidegate edge install"
    assert Finding.from_dict({"remedy": remedy}).remedy == remedy


def test_the_machine_that_restores_a_backup_words_the_commands_to_repeat(tmp_path, monkeypatch):
    note_command(tmp_path, ["group", "delete", "old"])
    stored = (tmp_path / NAME).read_bytes()
    assert stored.startswith(b"`sudo tidegate group delete old`, which was run at ")
    assert commands_between(b"", stored)[0].startswith("`tidegate group delete old`, which was run at ")
    monkeypatch.delenv("TIDEGATE_CONTAINER")
    assert commands_between(b"", stored) == stored.decode().splitlines()


def test_a_command_words_its_errors_for_its_container(tmp_path):
    refusal = python("-m", "tidegate", "server", "backup-changes", "--root", tmp_path).stderr
    assert "hint: run `tidegate server backup /backups`" in refusal
