"""A sink whose destination is ahead of a restored core skips none of the events that reuse its offsets."""

import pytest

from tests.sinks.rig import copy_to_end, create_stream, running_core
from tests.sinks.test_parquet import numbered, select
from tests.sinks.test_postgres import sequences
from tidegate_admin.cluster.backup import Backup, back_up_node

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]


@pytest.mark.parametrize("later_events", [pytest.param(1, marks=pytest.mark.long), 5], ids=["shorter", "as long again"])
def test_sinks_continue_where_the_backup_ends(tmp_path, dsn, later_events):
    data, folder, nothing = tmp_path / "data", tmp_path / "archive", tmp_path / "no.toml"

    def copy(core):
        sinks = {"parquet": ("--to", folder), "postgres": ("--dsn", dsn)}
        return ["sink_rewound" in copy_to_end(kind, core, "events", *to).stderr for kind, to in sinks.items()]

    with running_core(tmp_path) as core:
        create_stream(core, "events").produce("events", 3, partitions=1)
        copy(core)
        back_up_node(tmp_path / "backup", data, nothing)
        core.produce("events", 5, first=4, partitions=1)
        assert copy(core) == [False, False]
    Backup(tmp_path / "backup").restore_node(1, data, nothing, replace=True)
    with running_core(tmp_path) as core:
        core.produce("events", later_events, first=9, partitions=1)
        assert copy(core) == [True, True]
    assert select(folder) == numbered(8 + later_events) == [(one,) for one in sequences(dsn)]
