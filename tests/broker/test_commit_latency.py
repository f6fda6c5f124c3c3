"""How the disk, the settings and a raised priority change the time of commits, and their number."""

from statistics import median

import pytest

from tests.broker.virtual_site import VirtualSite

RAISED = ("busy", "door")
AT_ONCE_S = 0.0021


def sensors(site, qos, busy_every=5):
    names = ["sensor" if number % busy_every else "busy" for number in range(20)]
    return [site.sensor(0.5, name=name, qos=qos, phase_s=number / 40) for number, name in enumerate(names)]


LOADS = {
    "a fifth is raised": sensors,
    "all are raised": lambda site, qos: sensors(site, qos, busy_every=1),
    "frequent bursts": lambda site, qos: [site.bursts(2, 10, 0.03, name="busy", qos=qos)],
    "fast QoS 0": lambda site, qos: [site.sensor(0.02, name="busy", qos=0), *sensors(site, qos)],
}


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("load", LOADS)
def test_a_busy_raised_stream_adds_one_commit_a_minute_to_a_card(load, qos):
    plain, raised = (
        site.start(*LOADS[load](site, qos)).run(30).run(180) for site in (VirtualSite(), VirtualSite(raised=RAISED))
    )
    assert raised.commits <= plain.commits + 3 + 2  # the ends of the period split a pause and a debt
    assert max(raised.wait_s_max.values()) <= 1 + AT_ONCE_S


def test_a_cards_five_commits_a_second_go_to_the_raised_events():
    site = VirtualSite(raised=RAISED)
    assert median(site.start(*sensors(site, 1)).run(30).run(30).raised_waits_s["busy"]) < AT_ONCE_S
    assert site.wait_s_max["sensor"] < 0.3


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize(("raised", "pause_s", "messages"), [(RAISED, 15, 1), (["door"], 9, 1), (["door"], 200, 20)])
def test_rare_raised_events_do_not_wait_on_a_card(qos, raised, pause_s, messages):
    site = VirtualSite(raised=raised)
    site.start(*sensors(site, qos), site.bursts(pause_s + 0.013, messages, 0.03, name="door", qos=qos)).run(450)
    assert 0 < site.wait_s_max["door"] < AT_ONCE_S


@pytest.mark.parametrize("qos", [0, 1])
def test_on_an_ssd_events_wait_40_ms_and_raised_ones_do_not(qos):
    site = VirtualSite(raised=RAISED, sd_card_bytes=0)
    site.start(*sensors(site, qos)).run(30)
    assert site.wait_s_max["busy"] < AT_ONCE_S
    assert 0.02 < site.wait_s_max["sensor"] < 0.04 + AT_ONCE_S


def test_a_raised_flood_gets_a_limited_number_of_commits_on_an_ssd():
    site = VirtualSite(raised=RAISED, sd_card_bytes=0)
    site.start(site.at_random(1_000, name="busy", qos=0)).run(2).run(10)
    assert site.commits <= 755
    assert median(site.raised_waits_s["busy"]) < 0.01


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize(("card_bytes", "limit_ms"), [(0, 10), (10**9, 50), (10**9, 200), (10**9, 500)])
def test_every_event_obeys_the_operators_longest_wait(qos, card_bytes, limit_ms):
    site = VirtualSite(raised=RAISED, sd_card_bytes=card_bytes, commit_interval_ms_max=limit_ms)
    assert max(site.start(*sensors(site, qos)).run(30).wait_s_max.values()) < limit_ms / 1000 + AT_ONCE_S


def test_raised_events_obey_the_operators_shortest_wait():
    site = VirtualSite(raised=RAISED, sd_card_bytes=0, commit_interval_ms=500)
    assert site.start(*sensors(site, 1)).run(30).commits <= 60


def test_sensors_on_an_ssd_do_not_use_up_a_write_budget():
    site = VirtualSite(raised=RAISED, sd_card_bytes=0, disk_write_budget_gb_day=4)
    assert site.start(*sensors(site, 1)).run(30).run(30).commits <= 153
