"""Tests that `status` and the bridge's metrics report a machine that can't join because its token is used up."""

import json

import pytest

from tests.e2e.cards import boot, card, new_token, operate
from tests.observability.scrape import scrape
from tests.support.gateway import Gateway
from tests.support.site import PATIENCE_S
from tests.support.waiting import wait_until
from tidegate_bridge.status.spent_tokens import KEPT_S, SpentTokens
from tidegate_wire.uplink.bridge_report import UNREPORTED_SITES_MAX


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_machine_is_reported_until_it_gets_a_new_token(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.secure()

        def refused():
            attention = json.loads(operate(gateway, "status", "--json", with_core=True).stdout)["attention"]
            return [one["text"] for one in attention if one["kind"] == "token spent"]

        token = new_token(gateway, "--uses", "1")
        assert boot(card(tmp_path / "first", token, "mill")) == "mill"
        second = card(tmp_path / "second", token, "barn")
        assert "is used up" in boot(second)
        wait_until(refused, PATIENCE_S, "status reports the machine")
        (text,) = refused()
        assert ("can't join as barn" in text, "is used up" in text) == (True, True)
        metrics = "".join(scrape(gateway.part(name).wait_ready()["metrics"]) for name in ("bridge", "bridge-2"))
        assert 'tidegate_bridge_machines_waiting{reason="token"} 1' in metrics

        file = second / "boot/firmware/tidegate-token.txt"
        file.write_bytes(file.read_bytes().replace(token.encode(), new_token(gateway).encode()))
        assert boot(second) == "barn"
        wait_until(lambda: not refused(), PATIENCE_S, "the alert ends")


def test_refusals_are_limited_in_number_and_in_time():
    spent = SpentTokens()
    for number in range(UNREPORTED_SITES_MAX + 1):
        spent.note(f"Machine-{number}", "its token is used up", 0)
    assert (len(spent.current(1)), spent.current(1)[0].edge) == (UNREPORTED_SITES_MAX, "machine-1")
    assert spent.current(KEPT_S) == ()
