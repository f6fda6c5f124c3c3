"""An example in a command's help works while `tidegate dev` runs, unless it names what it needs."""

import re
import signal
import subprocess
import tomllib

import pytest

from tests.cli.commands.examples import examples_in
from tests.cli.commands.tidegate import tidegate
from tests.e2e.dev_environment import Dev
from tests.support.forking.client import COMMAND
from tests.support.gateway import Gateway
from tests.support.homes import private_home
from tests.support.server import PATIENCE_S, systemctl
from tests.support.waiting import wait_until
from tidegate_cli.commands.failures import EXIT_INTERRUPTED
from tidegate_cli.commands.reference import commands

pytestmark = pytest.mark.slow

EXAMPLES = list(dict.fromkeys(one for _, command in commands() for one in examples_in(command.help or "")))
WITH_TESTS_OF_THEIR_OWN = ("dev", "demo", "tui")
ENDLESS = {"tail (?!.*--count)": "dev-edge", "cluster health --watch": "\nhealthy", "sink parquet": "sink_started"}
"""The examples that run until Ctrl-C, and what they print once they work."""


def run(words, environment, folder):
    """Run an example as its user would, who agrees to its question, types a password, and stops it with Ctrl-C."""
    sign = next((sign for pattern, sign in ENDLESS.items() if re.match(pattern, " ".join(words))), None)
    output = folder / "output"
    with (
        output.open("w") as file,
        subprocess.Popen(
            [*COMMAND, *words], stdin=subprocess.PIPE, stdout=file, stderr=file, env=environment, cwd=folder
        ) as process,
    ):
        try:
            if sign:
                wait_until(lambda: sign in output.read_text() or process.poll() is not None, PATIENCE_S, sign)
                process.send_signal(signal.SIGINT)
            process.communicate(b"a long enough password\n", PATIENCE_S)
        finally:
            process.terminate()
    if "needs confirmation" in output.read_text() and "--yes" not in words:
        return run([*words, "--yes"], environment, folder)
    is_stopped = bool(sign) and process.returncode == EXIT_INTERRUPTED
    return 0 if is_stopped else process.returncode, output.read_text()


@pytest.mark.timeout(1200)
def test_every_example_that_names_no_need_works(tmp_path):
    chosen = [one for one in EXAMPLES if not one.need and one.words[0] not in WITH_TESTS_OF_THEIR_OWN]
    assert len(chosen) > 50
    assert [one.line for one in chosen if re.search(r"sudo | [/~]|--core (?!.*--listen)", one.line)] == []
    with Dev(tmp_path) as dev:
        dev.environment |= private_home(tmp_path)
        dev.start_and_wait("--devices", "4")
        results = {words: run(words, dev.environment, tmp_path) for words in dict.fromkeys(one.words for one in chosen)}
        failures = [
            f"tidegate {' '.join(words)}: {code}\n{text[-1500:]}" for words, (code, text) in results.items() if code
        ]
        assert not failures, "\n".join(failures)

        refused = tidegate("site", "add", "plant-7", env=dev.environment, cwd=tmp_path.parent)
        assert "hint: this needs an installed gateway" in refused.stderr


def test_a_command_without_a_cluster_says_how_to_get_one(tmp_path):
    done = tidegate("status", env=private_home(tmp_path))
    assert done.returncode == 2
    assert re.fullmatch(
        r"error: missing option '--core'.*\nhint: start `tidegate dev`.*--core HOST:PORT.*\n", done.stderr
    )


def test_the_setpoint_example_works_after_the_steps_in_its_refusal_and_nothing_else_changes(tmp_path):
    (setpoint,) = (one.words for one in EXAMPLES if "setpoint" in one.line and one.words[:2] == ("command", "send"))
    with Gateway(tmp_path) as gateway:
        server, site = gateway.install().server, gateway.install_site("plant-7")
        refused = server.run(*setpoint)
        steps, _, rules = refused.stderr.partition(":\n\n")
        assert refused.returncode == 4
        assert steps.endswith(
            "At plant-7, add these lines to the end of /etc/tidegate/edge.toml,"
            " and run `sudo systemctl restart tidegate-edge`"
        )

        (server.home / "fleet.toml").write_text(rules.replace("[[commands]]", "[[all.commands]]"))
        from_afar = server.run("config", "apply", "fleet.toml", "--all")
        assert "move it into /etc/tidegate/edge.toml there, and restart the edge" in from_afar.stderr

        with (site.etc / "edge.toml").open("a") as settings:
            settings.write(rules)
        systemctl(site, "restart", "edge")
        server.must(*setpoint, "--wait", PATIENCE_S)
        server.must("command", "send", "plant-7", "-", "hello", "--topic", "ping")

        other = server.run("command", "send", "plant-7", 'lamp["*]', "ON", "--topic", "light/é")
        assert other.returncode == 4
        rule = tomllib.loads(other.stderr.partition(":\n\n")[2])["commands"][0]
        assert rule == {"devices": ['lamp[[]"[*]]'], "topics": ["light/é"]}
