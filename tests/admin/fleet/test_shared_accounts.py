"""Tests that `device add --all` can be repeated for an account that version 0.3.0 gave only to the existing sites."""

import pytest

from tidegate_admin.fleet.accounts.changes import AccountEditor, Target
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_broker.password_file import PasswordHash
from tidegate_runtime.desired.declarations import id_at
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.device_accounts import Account


def test_an_account_that_all_sites_have_is_declared_once_for_later_sites(tmp_path):
    def add(target):
        editor = AccountEditor(Inventory(tmp_path), ["north"])
        editor.add(target, Account(), password=b"secret")
        editor.save(id_at(1))

    add(Target("north/meter"))
    before = Inventory(tmp_path).accounts("north")
    assert not Inventory(tmp_path).accounts("later")

    add(Target("meter", everywhere=True))
    assert Inventory(tmp_path).accounts("north") == before
    assert PasswordHash.parse(Inventory(tmp_path).accounts("later")["meter"].password_hash).matches(b"secret")
    with pytest.raises(ConfigError, match="already exists"):
        add(Target("meter", everywhere=True))
