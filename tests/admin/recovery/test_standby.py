"""When a restored server may write among the old server's backups. Nothing here does I/O."""

from pathlib import Path

import pytest

from tidegate_admin.recovery.backup.standby import has_taken_over, is_own_backup, may_write_to

RESTORED = "/mnt/usb-disk/gw-1-20260301T020000Z"


@pytest.mark.parametrize(
    ("last_backups", "is_on_standby", "expected"),
    [
        (["/srv/gw-1-20260305T020000Z", "/mnt/usb-disk/gw-1-20260309T020000Z"], False, True),
        (["/mnt/usb-disk/gw-1-20260309T020000Z"], True, False),
        (["/mnt/usb-disk/gw-2-20260301T020000Z"], False, False),
        (["/mnt/usb-copy/gw-1-20260301T020000Z"], False, False),
        ([], False, False),
    ],
)
def test_only_the_server_that_makes_these_backups_restores_them_without_standby(last_backups, is_on_standby, expected):
    assert is_own_backup(Path(RESTORED), last_backups, is_on_standby=is_on_standby) is expected


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ("", False),
        ("is_declared", True),
        ("has_site_connected", True),
        ("rejoins_cluster", False),
        ("is_core_working", False),
        ("rejoins_cluster is_core_working", True),
    ],
)
def test_the_standby_ends_only_with_evidence_that_a_rehearsal_cannot_have(facts, expected):
    names = ("is_declared", "has_site_connected", "rejoins_cluster", "is_core_working")
    assert has_taken_over(**{name: name in facts.split() for name in names}) is expected


@pytest.mark.parametrize(
    ("folder", "has_backups", "expected"),
    [
        ("/mnt/usb-disk", True, False),
        ("/mnt/usb-disk", False, False),
        ("/mnt/copy", True, False),
        ("/mnt/empty", False, True),
        ("/mnt/spare", True, True),
    ],
)
def test_a_server_on_standby_writes_only_to_an_empty_folder_or_its_own(folder, has_backups, expected):
    own = ["/mnt/spare/gw-1-20260302T020000Z"]
    assert may_write_to(Path(folder), has_backups=has_backups, restored_from=RESTORED, last_backups=own) is expected
