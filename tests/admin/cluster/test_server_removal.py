"""Which servers `tidegate server remove` takes a name for."""

import pytest

from tidegate_admin.cluster.server_removal import choose_servers
from tidegate_wire.errors import ConfigError

HOSTS = {"bridge-2": "old.example", "core-2": "old.example", "core-3": "new.example", "core-4": "new.example"}


def test_a_host_stands_for_its_node_and_then_its_bridge():
    assert choose_servers("Old.example.", HOSTS, HOSTS) == ["core-2", "bridge-2"]


def test_a_server_that_has_left_the_cluster_can_still_be_named():
    assert choose_servers("3", ["core-1"], HOSTS) == ["core-3"]


@pytest.mark.parametrize("present", [["core-3", "core-4"], ["core-4"]])
def test_the_host_of_a_node_and_its_replacement_is_not_guessed_at(present):
    with pytest.raises(ConfigError, match="the host of core-3, core-4"):
        choose_servers("new.example", present, HOSTS)


def test_a_server_that_is_completely_removed_no_longer_counts_for_its_host():
    assert choose_servers("new.example", ["core-4"], HOSTS, revoked=["core-3"]) == ["core-4"]
