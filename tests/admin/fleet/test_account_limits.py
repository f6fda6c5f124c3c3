"""Tests that an import of device accounts checks a site's limits before it hashes any password."""

import pytest

from tidegate_admin.fleet.accounts import changes
from tidegate_admin.fleet.accounts.changes import AccountEditor
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_broker.password_file import PasswordHash
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink import device_accounts
from tidegate_wire.uplink.device_accounts import Account


def import_rows(directory, names):
    (directory / "in.csv").write_text("site,device,password\n" + "".join(f"s,{name},pw-{name}\n" for name in names))
    editor = AccountEditor(Inventory(directory), ["s"])
    editor.add_listed(directory / "in.csv", Account())
    editor.save()
    return Inventory(directory).accounts("s")


@pytest.mark.parametrize(
    ("limit", "value", "words"), [("ACCOUNTS_MAX", 4, "4 accounts"), ("SITE_BYTES_MAX", 600, "MiB")]
)
def test_an_oversized_import_is_refused_before_any_password_is_hashed(monkeypatch, tmp_path, limit, value, words):
    monkeypatch.setattr(device_accounts, limit, value)
    before = import_rows(tmp_path, "ab")
    assert PasswordHash.parse(before["b"].password_hash).matches(b"pw-b")
    assert import_rows(tmp_path, "ab") == before
    monkeypatch.setattr(changes, "salted_hash", lambda _: pytest.fail("a password was hashed"))
    monkeypatch.setattr(PasswordHash, "matches", lambda *_: pytest.fail("a password was checked"))
    with pytest.raises(ConfigError, match=words):
        import_rows(tmp_path, "bcde")
    assert Inventory(tmp_path).accounts("s") == before
