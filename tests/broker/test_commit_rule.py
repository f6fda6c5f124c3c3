"""When commits start: no client falls behind, and those that have time share them."""

import pytest

from tests.broker.virtual_site import COMMIT_BYTES, VirtualSite
from tests.support.seeds import seeded
from tidegate_broker.connections.commit_rule import CommitRule, CommitTiming, Pending

DAY_S = 86_400
SD_CARD_S = 0.01


def sensors(site, machine=None):
    return [site.sensor(0.5, machine=machine, jitter_s=0.02) for _ in range(20)]


@pytest.mark.parametrize("machine", [None, "router"])
def test_sensors_at_40_events_a_second_share_five_commits(machine):
    site = VirtualSite()
    site.start(*sensors(site, machine)).run(5).run(100)
    assert site.commits <= 510
    assert site.wait_s_max["sensor"] <= 0.202


@pytest.mark.parametrize("machine", [None, "router"])
def test_sensors_without_a_steady_period_share_commits_too(machine):
    site = VirtualSite()
    site.start(site.at_random(40, connections=20, machine=machine)).run(200)
    assert site.stored["hub"] > 2.2 * site.commits


def test_at_a_quiet_site_nothing_waits():
    for period_s, qos in ((0.05, 1), (5, 1), (5, 0)):
        site = VirtualSite()
        assert site.start(site.sensor(period_s, qos=qos)).run(100).wait_s_max["sensor"] == pytest.approx(site.sync_s)


@pytest.mark.parametrize("think_s", [0.0002, 0.004, 0.02, 0.06, 0.3, 1])
@pytest.mark.parametrize(("connections", "share"), [(1, 0.9), (3, 0.8), (20, 0.8)])
@pytest.mark.parametrize("machine", [None, "gateway"])
def test_a_program_that_waits_for_each_puback_keeps_its_rate_beside_sensors(think_s, connections, share, machine):
    site, seconds = VirtualSite(), 10 + 300 * think_s
    site.start(site.loop(think_s, connections=connections), *sensors(site, machine)).run(5).run(seconds)
    assert site.stored["loop"] > share * seconds / (think_s + site.sync_s)


@pytest.mark.parametrize(("period_s", "step_s", "devices"), [(1, 0.002, 20), (1, 0.04, 20), (5, 0.02, 100)])
@pytest.mark.parametrize("machine", [None, "gateway"])
@pytest.mark.parametrize("has_sensors", [False, True])
def test_devices_that_are_polled_in_turn_keep_their_cycle(period_s, step_s, devices, machine, has_sensors):
    site = VirtualSite()
    site.start(site.cycle(period_s, step_s, connections=devices, machine=machine), *sensors(site) * has_sensors)
    assert 0 < site.run(400).wait_s_max["whole cycle"] < period_s + 1.5


def test_qos_0_gets_about_one_commit_a_second():
    site = VirtualSite(SD_CARD_S)
    site.start(site.sensor(0.02, qos=0)).run(90)
    assert site.commits <= 101
    assert site.wait_s_max["sensor"] < 1


@pytest.mark.parametrize("devices", [2, 5, 20])
@pytest.mark.parametrize("round_trip_s", [0.0003, 0.003])
def test_on_a_slow_disk_busy_devices_share_one_sync(devices, round_trip_s):
    site = VirtualSite(SD_CARD_S)
    site.start(*[site.loop(round_trip_s, machine=None) for _ in range(devices)]).run(1).run(10)
    assert site.stored["loop"] > 0.99 * devices * 10 / (SD_CARD_S + round_trip_s)


@pytest.mark.parametrize("setting", ["disk_write_budget_gb_day", "commit_interval_ms_max"])
def test_a_setting_of_zero_commits_every_message_at_once(setting):
    site = VirtualSite(**{setting: 0})
    site.start(*sensors(site), site.sensor(0.02, qos=0)).run(30)
    assert site.wait_s_max["sensor"] <= 2.001 * site.sync_s


@pytest.mark.parametrize("settings", [{"disk_write_budget_gb_day": 4}, {"commit_interval_ms_max": 1_000}])
def test_an_operators_budget_is_kept_and_reported_while_it_delays_devices(settings):
    site = VirtualSite(**settings)
    site.start(site.loop(0.02)).run(60)
    assert not site.budget.wear(site.now_s).delays_devices
    site.run(1_000).run(1_000)
    assert site.commits * COMMIT_BYTES / 1_000 * DAY_S == pytest.approx(4e9, rel=0.02)
    assert site.budget.wear(site.now_s).delays_devices
    assert not site.budget.wear(site.now_s + 61).delays_devices


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_mixed_site_on_default_settings_waits_no_longer_after_a_week():
    site = VirtualSite(SD_CARD_S, seed=seeded().random())

    def poller():
        """Reads 300 tags one by one, every ten minutes and without a pause for half an hour a day."""
        client = site.connect("poller")
        while True:
            yield client[0] + "'s first tag", client[1]
            for _ in range(299):
                yield 0.002
                yield client
            yield 0.002 if site.now_s % DAY_S < 1_800 else 600

    def vibration():
        """Publishes at 50 Hz while its machine runs, for half an hour a day."""
        client = site.connect("QoS 0")
        while True:
            site.publish(client, qos=0)
            yield 0.02 if site.now_s % DAY_S < 1_800 else 60

    site.start(poller(), vibration(), site.at_random(0.2), site.visitor(60, name="script", machine="localhost"))
    site.start(*[site.sensor(60, name="QoS 0", qos=0) for _ in range(10)])
    site.start(*[site.visitor(900, name="battery", messages=3) for _ in range(20)])
    at_once_s = 2.5 * SD_CARD_S  # the running sync, the return of busy devices, and its own sync
    bounds_s = dict.fromkeys(["poller", "script", "battery"], at_once_s)
    bounds_s |= {"hub": 0.2 + SD_CARD_S, "poller's first tag": 0.2 + SD_CARD_S, "QoS 0": 1}
    for day in range(7):
        site.run(DAY_S)
        for name, bound_s in bounds_s.items():
            assert 0 < site.wait_s_max[name] <= bound_s + 1e-6, (day, name)
        assert site.stored["poller"] > 0.9 * 1_800 / (SD_CARD_S + 0.002)


@pytest.mark.parametrize("is_urgent", [False, True])
def test_sessions_and_retained_messages_wait_for_the_write_budget_and_no_longer(is_urgent):
    rule, pending = CommitRule(CommitTiming()), Pending(has_changes=True, is_urgent=is_urgent)
    assert [rule.due_s(now_s, pending, host_delay_s=2) for now_s in (100, 101)] == [102, 102]
