"""Tests what the next instance of the alarm service makes of the journal, on a real core."""

import pytest

from tests.support.gateway import Gateway
from tidegate.alarms import ALARMS_STREAM, Alarm
from tidegate_admin.cluster.stream_append import append_records
from tidegate_admin.settings.reader_settings import ReaderSettings
from tidegate_alarms.cluster import Cluster
from tidegate_alarms.journal import Journal, create_streams, list_alarms

pytestmark = pytest.mark.slow


def alarm(name, state):
    return Alarm(id=name, state=state, rule="warm", text="celsius is above -15", began_ms=1, raised_ms=2)


async def stay_active():
    pass


async def test_the_list_of_open_alarms_is_repaired_after_a_crash_between_two_writes(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.start("core")
        cluster = Cluster(settings := ReaderSettings(core=(gateway.address("core"),)))
        async with cluster.admin as admin:
            await create_streams(admin)
            await Journal(cluster, stay_active).publish([alarm("ended", "raised"), alarm("lasting", "raised")])
            unlisted = [alarm("ended", "cleared"), alarm("new", "raised")]
            await append_records(admin, ALARMS_STREAM, [(one.id, one.encode()) for one in unlisted])
            await Journal(cluster, stay_active).load()
        listed, _ = await list_alarms(settings, None)
    assert sorted(one.id for one in listed) == ["lasting", "new"]
