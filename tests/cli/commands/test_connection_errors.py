"""Every client of a cluster names the true cause of a wrong certificate, login, right or extra, and hints at the fix.

One core in TLS serves all cases. The commands run in this process, except those that must lack a package.
"""

import asyncio
import json
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import replace
from importlib import metadata
from types import SimpleNamespace

import pytest
import structlog
import typer
from structlog.testing import capture_logs

from tests.support.certificates import Authority, tls_options
from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tests.support.waiting import until
from tidegate import Consumer, Gateway, Table
from tidegate.errors import TidegateError
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.observe.doctor.machine import needed_packages
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_bridge import service as bridge
from tidegate_bridge.settings import BridgeSettings
from tidegate_cli import commands
from tidegate_runtime.tls.certificates import REVOKED_FILE

pytestmark = pytest.mark.slow

COMMANDS = {
    "tail": "tail events --count 1",
    "tui": "tui --screenshot monitor.svg --seconds 0.5",
    "verify": "verify --ledger ledger.jsonl",
    "command send": "command send plant-7 valve open",
    "command list": "command list",
    "config diff": "config diff fleet.toml",
    "config apply": "config apply fleet.toml --all",
    "version": "version --all",
    "doctor": "doctor",
    "cluster health": "cluster health",
    "cluster restart": "cluster restart",
    "server rebalance": "server rebalance 1",
    "server remove": "server remove 1",
    "server quorum describe": "server quorum describe",
    "server quorum remove": "server quorum remove 1",
    "user list": "user list",
    "user add": "user add ben --password-file password",
    "acl list": "acl list",
    "acl add": "acl add ben --role monitor",
    "site remove": "site remove plant-8 --delete-events events --dir pki",
}
SDK = {
    "Consumer": lambda core, login: Consumer("events", core=core, login=login),
    "Table": lambda core, login: Table("events", core=core, login=login),
    "Gateway": lambda core, login: Gateway(core, login=login),
}
ONE_OF_EACH_KIND = ("tail", "cluster health", "doctor", "bridge")

MISTAKES = {  # the port, the login, and patterns for the cause and for the hint
    "no certificate": ("ssl", "nobody", "it speaks TLS", "give tls_certificate"),
    "TLS without a certificate": ("ssl", "anonymous", "requires a client certificate", "give tls_certificate"),
    "a certificate of another CA": ("ssl", "stranger", "does not trust the CA that signed .*'eve'", "pki issue"),
    "trust in another CA": ("ssl", "distrustful", "not signed by a CA that is in tls_authorities", "authority.crt"),
    "an expired certificate": ("ssl", "expired", "'old' has expired|it expired on", "pki issue .*--renew"),
    "a revoked certificate": ("ssl", "revoked", "'gone' is revoked", "pki issue gone --renew"),
    "a wrong host name": ("by name", "admin", "not valid for the host name localhost", "--host localhost"),
    "TLS at a plain port": ("sasl_plaintext", "admin", "does not speak TLS", "leave out the tls_"),
    "a password at the certificate port": ("ssl", "anna", "requires a client certificate", "sasl_ssl listener"),
    "a certificate at the password port": ("sasl_ssl", "admin", "login.*(password|sasl_username)", "sasl_username"),
    "a wrong password": ("sasl_ssl", "anna mistyped", "refuse[sd] the login of anna", "the password in .*mistyped"),
}
RIGHTS = {  # what the hint grants where it is not the right to describe the cluster
    "--allow read --stream events": ("tail", "verify", "Consumer", "Table"),
    "--role commander": ("command send", "command list", "config diff", "config apply", "Gateway"),
    "--role monitor": ("tui",),
    "--allow read --stream tidegate.bridges --stream tidegate.edges": ("version",),
    "--allow alter --cluster": ("user add", "acl add", "server quorum remove"),
    "--allow read,delete,describe-configs,alter-configs --stream events": ("site remove",),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    ca, other = Authority(folder / "pki"), Authority(folder / "other")
    admin, revoked = ca.identity("admin", role="admin"), ca.identity("gone", role="admin")
    registry = SiteRegistry(ca.directory)
    registry.open(join="127.0.0.1:1", uplink="mqtts://127.0.0.1:1")
    (folder / "core").mkdir()
    files = {"password": "wet", "mistyped": "dry", "ledger.jsonl": "", "fleet.toml": "[all]"}
    for name, text in (files | {f"core/{REVOKED_FILE}": json.dumps({"gone": int(time.time()) + 1})}).items():
        (folder / name).write_text(text)
    trust = ["--tls-authorities", str(ca.certificate)]
    logins = {
        "nobody": [],
        "anonymous": ["--security-protocol", "SSL", *trust],
        "admin": tls_options(admin),
        "stranger": tls_options(replace(other.identity("eve"), authorities=ca.certificate)),
        "distrustful": tls_options(replace(admin, authorities=other.certificate)),
        "expired": tls_options(ca.identity("old", age_days=31)),
        "revoked": tls_options(revoked),
        "site": tls_options(ca.identity("plant-7", role="edge")),
        "carl": tls_options(ca.identity("carl")),
        "anna": ["--sasl-username", "anna", "--sasl-password-file", str(folder / "password"), *trust],
        "anna mistyped": ["--sasl-username", "anna", "--sasl-password-file", str(folder / "mistyped"), *trust],
    }
    ports = {name: f"127.0.0.1:{free_port()}" for name in ("ssl", "sasl_ssl", "sasl_plaintext")}
    listeners = f"a=sasl_ssl://{ports['sasl_ssl']},b=sasl_plaintext://{ports['sasl_plaintext']}"
    words = ["core", "--listen", ports["ssl"], "--listeners", listeners, "--data-dir", str(folder / "core")]
    node = ca.identity("core-1", hosts=("127.0.0.1",), role="node")
    ports["by name"] = ports["ssl"].replace("127.0.0.1", "localhost")
    with TidegatePart([*words, *tls_options(node)], folder) as core:
        core.wait_ready()
        cluster = SimpleNamespace(folder=folder, ports=ports, logins=logins)
        assert run(cluster, f"user add anna --password-file {folder}/password", "ssl", "admin").exit_code == 0
        yield cluster


@pytest.fixture(autouse=True)
def in_folder(cluster, monkeypatch):
    monkeypatch.chdir(cluster.folder)


def run(cluster, command, port, login):
    """Commands set signal handlers and the logging of their process, so both are restored."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    logging = structlog.get_config()
    words = [*shlex.split(command), "--core", cluster.ports[port], *cluster.logins[login]]
    try:
        with tempfile.TemporaryFile("w+") as output, redirect_stdout(output), redirect_stderr(output):
            exit_code = typer.main.get_command(commands.make_app(called=words)).main(words, standalone_mode=False)
            output.seek(0)
            return SimpleNamespace(exit_code=exit_code or 0, output=output.read())
    finally:
        structlog.configure(**logging)
        for number, handler in handlers.items():
            signal.signal(number, handler)


def complaint(cluster, client, port, login):
    """What a client reports: its message, and its hint."""
    if client in COMMANDS:
        result = run(cluster, COMMANDS[client], port, login)
        pattern = r"(?m)^(?:error|warning): (.*)\nhint: (.*)"
        if client == "doctor":
            pattern = r"(?m)^(?:failed +|warning +access)(.*)\n +-> (.*)"
        found = re.search(pattern, result.output)
        assert found, result.output
        assert result.exit_code in (2, 3, 4) or found[0].startswith("warning")
        return found.groups()
    words = cluster.logins[login]
    given = {name[2:].replace("-", "_"): value for name, value in zip(words[::2], words[1::2], strict=True)}
    if client == "bridge":
        return asyncio.run(bridge_warning(cluster.ports[port], LoginOptions(given).settings))

    async def enter():
        async with SDK[client](cluster.ports[port], LoginOptions(given).resolve()):
            pass

    with pytest.raises(TidegateError) as caught:
        asyncio.run(enter())
    return str(caught.value), caught.value.hint


async def bridge_warning(core, login_settings):
    def warnings():
        return [line for line in logs if line["event"] in ("core_unreachable", "core_login_refused")]

    with capture_logs() as logs:
        running = asyncio.create_task(bridge.run(BridgeSettings(listen="127.0.0.1:0", core=[core], **login_settings)))
        try:
            await until(warnings, "the bridge warns", 60)
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
    return warnings()[0]["reason"], warnings()[0]["hint"]


def cases():
    """Each client is tried with no certificate and a wrong one, and one client of each kind with every mistake."""
    for client in (*COMMANDS, *SDK, "bridge"):
        for mistake in MISTAKES:
            if client in ONE_OF_EACH_KIND or mistake in ("no certificate", "a certificate of another CA"):
                yield client, mistake


@pytest.mark.parametrize(("client", "mistake"), list(cases()))
def test_a_wrong_login_is_named_with_its_fix(cluster, client, mistake):
    port, login, cause, fix = MISTAKES[mistake]
    message, hint = complaint(cluster, client, port, login)
    assert re.search(cause, message), message
    assert re.search(fix, hint), hint


@pytest.mark.parametrize(
    ("client", "port", "login", "name"),
    [(client, "sasl_ssl", "anna", "anna") for client in (*COMMANDS, *SDK)]
    + [(client, "ssl", "site", "plant-7") for client in ("tail", "cluster health", "doctor")],
)
def test_a_missing_right_is_named_with_the_command_that_grants_it(cluster, client, port, login, name):
    options = next((options for options, clients in RIGHTS.items() if client in clients), "--allow describe --cluster")
    message, hint = complaint(cluster, client, port, login)
    assert re.search("needs the right to|may not|no ACL allows", message), message
    assert hint.endswith(f"tidegate acl add {name} {options} --core {cluster.ports[port]}")
    assert ("the certificate of the site plant-7" in hint) == (login == "site")


@pytest.mark.parametrize("client", ["cluster health", "command list", "version"])
def test_the_command_in_the_hint_grants_what_was_missing(cluster, client):
    _, hint = complaint(cluster, client, "ssl", "carl")
    grant = hint.partition("run: tidegate ")[2].partition(" --core")[0]
    assert run(cluster, grant, "ssl", "admin").exit_code == 0
    try:
        assert run(cluster, COMMANDS[client], "ssl", "carl").exit_code == 0
    finally:
        run(cluster, "acl remove carl --all", "ssl", "admin")


WITHOUT_PACKAGES = """
import json, sys, typer
absent, calls = json.load(sys.stdin)
sys.modules.update(dict.fromkeys(absent))
sys.stderr = sys.stdout
from tidegate_cli.commands import make_app
for words in calls:
    print("\\0", typer.main.get_command(make_app(called=words)).main(words, standalone_mode=False) or 0, end="\\0")
"""


def run_with_extras(cluster, extras, names):
    """Exit code and output of commands in a process that can import only the packages of these extras."""

    def modules(extras):
        wanted = {name for extra in extras for name, _ in needed_packages(metadata.requires("tidegate"), extra)}
        owners = metadata.packages_distributions()
        return {module for module in owners if wanted & {name.lower().replace("_", "-") for name in owners[module]}}

    absent = sorted(modules(["all"]) - modules([None, *extras]))
    login = ["--core", cluster.ports["ssl"], *cluster.logins["admin"]]
    calls = json.dumps([absent, [[*shlex.split(COMMANDS[name]), *login] for name in names]])
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_PACKAGES], input=calls, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout
    pieces = done.stdout.split("\0")
    return dict(zip(names, zip(map(int, pieces[1::2]), pieces[:-1:2], strict=True), strict=True))


def test_the_extra_in_a_hint_is_enough_for_its_command(cluster):
    names = ["tail", "tui", "verify", "command list", "config diff", "version", "doctor", "cluster health"]
    names += ["server quorum describe", "user list", "acl list"]
    by_extras = {}
    for name, (exit_code, output) in run_with_extras(cluster, [], names).items():
        assert exit_code == 2, output
        by_extras.setdefault(re.search(r"pip install 'tidegate\[(.*)\]'", output)[1], []).append(name)
    for extras, some in by_extras.items():
        for name, (_, output) in run_with_extras(cluster, extras.split(","), some).items():
            assert "pip install" not in output, f"{name} with {extras}: {output}"
