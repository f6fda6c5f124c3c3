"""The alarm service's settings file, as `install`, `init`, `config explain` and `doctor` treat it."""

import json
import os
import socket
import stat
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.server import Machine

URL = "http://127.0.0.1:1/hooks/s3cret"
RULE = '[[alarm]]\nname = "warm"\ntopic = "freezers/+"\nabove = -15\n'
NOTIFY = f'[[notify]]\nurl = "{URL}"\n'


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path, systemd=False)


def install(machine, text, *options):
    (machine.home / "mine.toml").write_text(text)
    return machine.run("alarms", "install", "mine.toml", *options)


def test_a_new_file_replaces_the_rules_and_keeps_the_machines_settings(machine):
    config, own = machine.etc / "alarms.toml", {"core": "127.0.0.1:1", "metrics_listen": "127.0.0.1:0"}
    first = install(machine, f'status_after = "1h"\n{RULE}', *(f"--set={name}={one}" for name, one in own.items()))
    assert (first.returncode, "nobody is notified" in first.stderr) == (0, True), first.stderr

    text = f"# my comment\n{RULE.replace('warm', 'hot')}{NOTIFY}"
    assert "1 rule and 1 destination" in install(machine, text).stderr
    machine.must("alarms", "install")
    assert tomllib.loads(config.read_text()) == own | tomllib.loads(text)
    assert config.read_text().endswith(text)
    assert stat.S_IMODE(config.stat().st_mode) == 0o600
    unit = machine.root / "etc/systemd/system/tidegate-alarms.service"
    assert f"LoadCredential=settings:{config}" in unit.read_text()

    machine.must("alarms", "uninstall")
    assert (unit.exists(), config.exists()) == (False, True)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (f'{RULE}fro = "10m"\n{NOTIFY}', "mine.toml:5: alarm[0].fro is unknown; did you mean for?"),
        (f"{RULE}for = 10\n", "mine.toml:5: alarm[0].for: 10 is not a duration"),
        (f"{RULE}for = 00:10:00\n", "is not a duration"),
        (f'{RULE}below = "cold"\n', "mine.toml:5: alarm[0].below: 'cold' is not a number"),
        (f'{RULE}labels = "north"\n', "mine.toml:5: alarm[0].labels: 'north' is not a table"),
        (f'{RULE}state = "open"\n', "mine.toml:1: alarm[0]: the rule 'warm' needs exactly one condition"),
        (RULE.replace("alarm", "alarms"), "did you mean alarm?"),
        (f'{RULE}url = "{URL}"\n', "mine.toml:5: alarm[0].url is unknown"),
        (f'{RULE}while = {{ feild = "a" }}\n{NOTIFY}', "alarm[0].while.feild is unknown; did you mean field?"),
        (NOTIFY.replace("url", "uri"), "mine.toml:2: notify[0].uri is unknown; did you mean url?"),
        (NOTIFY.replace("http", "htp"), "mine.toml:2: notify[0].url: this is neither"),
        ('[[notify]]\nurl = "http://[s3cret]/"\n', "mine.toml:2: notify[0].url: "),
        (f'[[notify]]\nurl = ["{URL}"]\n', "mine.toml:2: notify[0].url: the value is not text"),
        (f'[notify]\nurl = "{URL}"\n', "mine.toml:1: notify: the value is not a list of tables; write [[notify]]"),
        (f'notify = ["{URL}"]\n', "mine.toml:1: notify[0]: the value is not a table"),
    ],
)
def test_a_mistake_is_located_installs_nothing_and_reveals_no_url(machine, text, error):
    refused = install(machine, text, "--set=core=127.0.0.1:1")
    explained = machine.run("config", "explain", "alarms", "--config=mine.toml", "--core=127.0.0.1:1", "--json")
    for done in (refused, explained):
        assert (done.returncode, error in done.stderr) == (2, True), done.stderr
        assert "s3cret" not in done.stdout + done.stderr
    assert machine.installed() == {}


def test_explain_and_doctor_hide_a_valid_url_and_warn_of_a_public_file(machine):
    (file := machine.home / "mine.toml").write_text(f'core = "127.0.0.1:{free_port()}"\n{RULE}for = "10m"\n{NOTIFY}')
    file.chmod(0o644)
    explained = json.loads(machine.must("config", "explain", "alarms", f"--config={file}", "--json").stdout)
    values = {one["name"]: one["value"] for one in explained["settings"]}
    assert (values["alarm"][0]["for"], values["notify"][0]["url"]) == ("10m", "***")
    examined = machine.run("doctor", "alarms", f"--config={file}")
    assert "chmod 600" in examined.stdout
    assert "s3cret" not in examined.stdout + examined.stderr


def test_init_writes_a_private_file_that_can_be_installed(machine):
    machine.must("init", "alarms")
    assert stat.S_IMODE((machine.home / "alarms.toml").stat().st_mode) == 0o600
    machine.must("alarms", "install", "alarms.toml", "--set=core=127.0.0.1:1")


def installed(machine):
    settings = tomllib.loads((machine.etc / "alarms.toml").read_text())
    return [one["name"] for one in settings.get("alarm", ())], [one["url"] for one in settings.get("notify", ())]


def test_the_destinations_of_notify_stay_until_notify_gives_others(machine):
    first, second, third = (f"{URL}/{number},x" for number in range(3))
    assert "nobody is notified" in machine.must("alarms", "install", "--set=core=127.0.0.1:1").stderr
    done = machine.must("alarms", "install", "--notify", first, "--notify", second, "--notify", first)
    assert (installed(machine), "s3cret" in done.stderr) == (([], [first, second]), False)
    assert stat.S_IMODE((machine.etc / "alarms.toml").stat().st_mode) == 0o600
    assert "1 rule and 2 destinations (2 from --notify)" in install(machine, RULE).stderr
    for own in (NOTIFY, f'notify = [{{url = "{URL}", labels = {{a = "b"}}}}]\n'):
        assert install(machine, own + RULE, f"--notify={first}").returncode == 0
        assert installed(machine) == (["warm"], [URL, first])
        (machine.home / "urls").write_text(f"# on call\n{third}\n{URL}\n")
        machine.must("alarms", "install", "--notify-file=urls")
        machine.must("alarms", "install", machine.etc / "alarms.toml")
        assert installed(machine) == (["warm"], [URL, third])
    assert "removed 1 destination" in install(machine, RULE).stderr
    refused = machine.run("alarms", "install", "--notify=htp://s3cret")
    assert (refused.returncode, "--notify" in refused.stderr, "s3cret" in refused.stderr) == (2, True, False)
    assert installed(machine) == (["warm"], [third])
    machine.must("alarms", "install", "--notify", first)
    assert installed(machine) == (["warm"], [first])
    assert "nobody is notified" in machine.must("alarms", "install", "--notify=").stderr
    assert installed(machine) == (["warm"], [])


def test_rules_come_from_a_pipe_or_a_socket(machine):
    def alarms(*words, **stdin):
        command = [Path(sys.executable).with_name("tidegate"), "alarms", *words]
        return subprocess.run(
            command, env=os.environ | machine.env, capture_output=True, text=True, check=False, **stdin
        ).stderr

    text = f'core = "127.0.0.1:1"\n{RULE}{NOTIFY}'
    assert "1 rule and 1 destination" in alarms("install", "-", input=text)
    assert "stdin is empty" in alarms("install", "-", input="")
    assert installed(machine) == (["warm"], [URL])
    assert "error: destination 1 (webhook)" in alarms("test")
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.sendall(text.encode())
        ours.shutdown(socket.SHUT_WR)
        assert "check the url of that destination" in alarms("test", "--config=/dev/stdin", stdin=theirs)
