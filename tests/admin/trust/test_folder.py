"""Tests that only `tidegate_admin.trust.ca` knows the files in the CA's folder, and which sites that folder has."""

import ast
import re
from pathlib import Path

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.certificates import Authority
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.trust.ca.authority import issue
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_wire.uplink.device_accounts import Account

ROOT = Path(__file__).parents[3]
FILE_NAME = re.compile(
    r"(^|/)((site-)?authority\.(crt|key|pem)|(sites|labels)\.json|site-list\.jsonl)$"
    r"|^(sites|servers|readers|removed|accounts)/"
)
CA_DIR = re.compile(r"\b_?(pki|ca_dir|ca_directory)$|(inventory|folder)\.(directory|path)$|^CaFolder\(.*\)\.path$")
"""What the code calls the CA's folder. Nothing may build a path below it."""


def knowledge_in(source):
    """Return the expressions that name one of the folder's files, or that reach into the folder."""
    found = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Constant(value=str(text)) if " " not in text and FILE_NAME.search(text):
                found.append(text)
            case (
                ast.BinOp(left=folder, op=ast.Div())
                | ast.Attribute(value=folder, attr="glob" | "rglob" | "iterdir" | "joinpath")
            ) if CA_DIR.search(ast.unparse(folder)):
                found.append(ast.unparse(node))
            case ast.BinOp(op=ast.Div(), right=ast.Constant("sites" | "servers" | "readers" | "removed" | "accounts")):
                found.append(ast.unparse(node))
    return found


@pytest.mark.parametrize(
    "source", ['x / "authority.crt"', 'x.glob("sites/*")', 'layout.pki / f"{name}.crt"', 'x / "servers" / name']
)
def test_the_check_finds_a_file_of_the_folder(source):
    assert knowledge_in(source)


@pytest.mark.slow
def test_no_other_code_names_a_file_of_the_folder():
    own = ROOT / "admin/tidegate_admin/trust/ca"
    files = [file for name in ("admin", "cli", "devtools", "tui", "sdk") for file in (ROOT / name).rglob("*.py")]
    found = {file: knowledge_in(file.read_text(encoding="utf-8")) for file in files if own not in file.parents}
    assert {str(file.relative_to(ROOT)): names for file, names in found.items() if names} == {}


def test_a_site_exists_by_token_certificate_label_account_or_report(tmp_path):
    pki = Authority(tmp_path / "pki").directory
    registry, inventory = SiteRegistry(pki), Inventory(pki)
    registry.open(join="127.0.0.1:1", uplink="mqtts://127.0.0.1:2")
    registry.token("token", hosts=[], hours=1)
    for name, role in {"certified": "edge", "dashboards": None, "anna": "admin"}.items():
        issue(pki, name, days=1, role=role)
    inventory.change_labels({"labelled": {"region": "north"}})
    inventory.save_accounts("accounts", {"pump": Account()})
    sites = {"token", "certified", "labelled", "accounts"}
    assert inventory.sites().keys() == sites
    assert inventory.sites(["reported"]).keys() == {*sites, "reported"}
    assert set(inventory.possible_sites()) == {*sites, "dashboards"}

    assert {line.split()[0] for line in in_process("site", "label", "--dir", str(pki)).stdout.splitlines()} == sites
    (devices := tmp_path / "devices.csv").write_text("site,device\n" + "".join(f"{site},fan\n" for site in sites))
    assert len(registry.issue_devices(devices, days=1, renew=False)) == len(sites)
    for name in ("anna", "authority"):
        assert in_process("site", "label", name, "a=b", "--dir", str(pki)).exit_code == 2
