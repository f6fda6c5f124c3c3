"""`tidegate user` and `tidegate acl`, as the manual types them, and with the mistakes that people make."""

import json
import re
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.support.gateway import Gateway
from tests.support.markdown import manual
from tests.support.ports import free_port
from tidegate_cli.commands import make_app


@pytest.fixture(scope="module")
def office():
    return free_port()


@pytest.fixture(scope="module")
def run(tmp_path_factory, office):
    options = ["--listeners", f"office=sasl_plaintext://127.0.0.1:{office}", "--superusers", "admin"]

    def invoke(line, typed=""):
        line = line if "--core" in line else f"{line} --core 127.0.0.1:9092"
        words = shlex.split(line.replace(":9092", f":{gateway.ports['core']}").replace(":9097", f":{office}"))
        return CliRunner().invoke(make_app(called=words), words, input=typed, catch_exceptions=False)

    with Gateway(tmp_path_factory.mktemp("core"), options={"core": options}) as gateway:
        gateway.start("core")
        yield invoke


def test_the_page_is_true(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("anna.password").write_text("hers\n")
    page = manual("operate/security", "Add a user that writes")
    steps = re.findall(r"^server\$ sudo tidegate (.*)\n((?:[^$`\n]*\n)*)", page, re.MULTILINE)
    assert steps
    for line, output in steps:
        result = run(line)
        assert (result.exit_code, result.output) == (0, output)
    assert run("acl add anna --allow read --group dashboards").exit_code == 0
    assert run("acl add anna --allow describe --cluster").exit_code == 0
    anna = "--core 127.0.0.1:9097 --security-protocol SASL_PLAINTEXT --sasl-username anna"
    listed = run(f"user list {anna} --sasl-password-file anna.password")
    assert listed.output == "name  mechanisms\nanna  SCRAM-SHA-256, SCRAM-SHA-512\n"
    assert run("acl remove anna --allow write --stream 'reports-*'").output == steps[-1][1]
    assert run("acl list").output.splitlines()[1:] == [
        "anna  allow  describe   cluster           *",
        "anna  allow  read       group dashboards  *",
    ]
    assert run("user remove anna").output == "anna is removed\n"
    assert len(json.loads(run("acl list User:anna --json").stdout)["acls"]) == 2
    run("acl remove anna --all")
    assert json.loads(run("acl list anna --json").stdout) == {"acls": []}


@pytest.mark.parametrize(
    ("line", "exit_code", "words"),
    [
        ("user add ben", 2, "non-empty"),
        ("user remove ben", 4, "no user 'ben'"),
        ("acl add ben --allow read", 2, "with --stream"),
        ("acl add ben --allow write --group g", 2, "use one of: read, delete, describe, all"),
        ("acl add ben --allow read --stream a*b", 2, "end of a name"),
        ("acl add ben --allow read --stream a --host office", 4, "must be an IP address"),
        ("acl remove ben --all --stream a", 2, "leave out"),
        ("acl remove ben --deny read --stream a", 4, "no such ACL"),
        ("user list --sasl-username ben", 2, "TIDEGATE_SASL_PASSWORD"),
        ("user list --client-properties nowhere", 2, "can't be read"),
    ],
)
def test_a_mistake_is_named(run, line, exit_code, words):
    result = run(line)
    assert result.exit_code == exit_code
    assert words in result.output


@pytest.mark.slow
def test_stream_and_group_commands_name_the_right_that_a_user_lacks(run, monkeypatch):
    monkeypatch.setenv("TIDEGATE_SASL_PASSWORD", "the same")
    dora = "--core 127.0.0.1:9097 --security-protocol SASL_PLAINTEXT --sasl-username dora"
    for line in (
        "user add dora",
        "stream create open",
        "stream create shut",
        "acl add dora --allow read --stream open",
    ):
        assert run(line, "the same\n").exit_code == 0
    assert run(f"stream list {dora}").stdout.splitlines()[1:] == ["open             4         1       0     -  -"]
    for line, right in {
        "stream describe shut": "describe --stream shut",
        "stream create new": "create --stream new",
        "stream alter open --retention 1d --yes": "alter-configs --stream open",
        "stream delete open --yes": "delete --stream open",
        "group reset g --stream open --to end --yes": "describe --group g",
    }.items():
        result = run(f"{line} {dora}")
        assert (result.exit_code, f"tidegate acl add dora --allow {right}" in result.stderr) == (4, True), result.output
    assert "sites    not known" in run(f"status {dora}").stdout
    assert run("acl remove dora --all").exit_code == run("user remove dora").exit_code == 0


@pytest.mark.slow
def test_a_bridge_waits_for_its_user_and_the_roles_are_enough(run, office, tmp_path, monkeypatch):
    monkeypatch.setenv("TIDEGATE_SASL_PASSWORD", "the same")
    login = "--security-protocol SASL_PLAINTEXT --sasl-username"
    with Gateway(tmp_path, options={"bridge": [*login.split(), "bridge"]}) as gateway:
        gateway.ports["core"] = office
        gateway.start("bridge", "edge")
        gateway.part("bridge").wait_for_log("core_login_refused", 60)
        for name in ("bridge", "monitor"):
            assert run(f"acl add {name} --role {name}").exit_code == 0
            assert run(f"user add {name}", "the same\n").exit_code == 0
        assert gateway.start_fleet(devices=2, rate_hz=20, seconds=0.5).wait(60) == 0
        gateway.site.wait_drained()

        ping = f"command send edge-1 - hello --topic ping --core 127.0.0.1:9097 {login} carl"
        assert run("user add carl", "the same\n").exit_code == 0
        refused = run(ping)
        assert refused.exit_code == 4, refused.output
        assert run("acl add carl --role commander").exit_code == 0
        answered = run(ping)
        assert answered.exit_code == 0, answered.output
        assert run("acl remove carl --all").exit_code == run("user remove carl").exit_code == 0
    verified = run(f"verify --ledger {tmp_path}/ledger-d.jsonl --stream events --core 127.0.0.1:9097 {login} monitor")
    assert verified.exit_code == 0, verified.output
    for name in ("bridge", "monitor"):
        assert run(f"acl remove {name} --role {name}").exit_code == run(f"user remove {name}").exit_code == 0
