"""Boots copies of one SD card image, which join with a reusable token."""

import json
import tempfile
from pathlib import Path

from tests.cli.commands.tidegate import in_process
from tests.support.certificates import tls_options
from tests.support.processes import TidegatePart
from tidegate_admin.install.first_boot import join_at_boot
from tidegate_admin.install.installation import Installation
from tidegate_edge.settings import EdgeSettings

SETTINGS = "listen=127.0.0.1:0\nmetrics_listen = '127.0.0.1:0'\ndisk-free-bytes-min=0\nretain_available=true\n"
DATA = "var/lib/tidegate/edge"


class NotYetError(Exception):
    """The machine would wait, and try again."""


def operate(gateway, *words, exit_code=0, with_core=False):
    core = ["--core", gateway.nodes[0], *tls_options(gateway.admin)] * with_core
    done = in_process(*words, *core, *["--dir", str(gateway.pki)] * (words[0] != "status"))
    assert done.exit_code == exit_code, done.stderr
    return done


def new_token(gateway, *options):
    return operate(gateway, "site", "token", *options).stdout.strip()


def is_online(gateway, site):
    sites = json.loads(operate(gateway, "status", "--json", with_core=True).stdout)["sites"]
    return any((one["name"], one["state"]) == (site, "online") for one in sites)


def card(root, token, host, serial=""):
    """A fresh card, whose token file was saved on Windows."""
    for folder in ("boot/firmware", "etc", "sys/firmware/devicetree/base"):
        (root / folder).mkdir(parents=True, exist_ok=True)
    (root / "boot/firmware/tidegate-token.txt").write_text(f"{token}\n{SETTINGS}", "utf-8-sig", newline="\r\n")
    (root / "etc/hostname").write_text(f"{host}\n")
    (root / "sys/firmware/devicetree/base/serial-number").write_text(f"{serial}\0")
    return root


def boot(root):
    """Return the site's name, or the reason why the machine has to try again."""

    def give_up(_pause_s):
        raise NotYetError

    try:
        return join_at_boot(Installation("edge", EdgeSettings, root), lambda _notice: None, give_up)
    except NotYetError:
        return (root / "boot/firmware/tidegate-join.log").read_text()


def run_edge(gateway, root):
    logs = Path(tempfile.mkdtemp(prefix=f"{root.name}-", dir=gateway.directory))
    return gateway.enter_context(TidegatePart(["edge", "--config", str(root / "etc/tidegate/edge.toml")], logs))
