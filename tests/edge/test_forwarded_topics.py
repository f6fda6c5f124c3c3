"""The topics that a site has forwarded survive power cuts and failed writes."""

import asyncio
from itertools import product

import pytest

from tests.edge.support import open_log
from tests.support.waiting import until
from tidegate_edge.devices.forwarded_topics import FILE_NAME, ForwardedTopics
from tidegate_edge.devices.forwarding import Forwarding, narrowing, some_topics
from tidegate_edge.settings import EdgeSettings


def settings(**fields):
    return EdgeSettings(id="mill", uplink="mqtt://127.0.0.1:1", data_dir="unused", **fields)


async def test_topics_reach_the_disk_while_the_edge_runs_also_after_a_truncated_line(tmp_path):
    (tmp_path / FILE_NAME).write_bytes(b'"plc/rpm"\n"plc/te')
    forwarded, expected = ForwardedTopics(tmp_path), {"plc/rpm"}
    async with open_log(tmp_path) as log:
        saving = asyncio.create_task(forwarded.keep_saving(log, settings()))
        for topic in ("line\nbreak", "ü/\u2028"):
            forwarded.follow(settings())(topic)
            expected.add(topic)
            await until(lambda: ForwardedTopics(tmp_path).topics == expected, "the topic is saved")
        saving.cancel()
    assert ForwardedTopics(tmp_path).is_complete


async def test_a_write_that_fails_is_made_up_for(tmp_path):
    (path := tmp_path / FILE_NAME).touch()
    forwarded = ForwardedTopics(tmp_path)
    path.unlink()
    path.mkdir()
    forwarded.note("plc/rpm")
    await forwarded.save()
    path.rmdir()
    await forwarded.save()
    assert ForwardedTopics(tmp_path).topics == {"plc/rpm"}


def test_a_consent_covers_only_the_filters_for_which_it_was_given(tmp_path):
    forwarded = ForwardedTopics(tmp_path)
    forwarded.give_consent(settings(forward=["a/#"]))
    assert [forwarded.has_consent(settings(forward=[one])) for one in ("a/#", "b/#")] == [True, False]


def test_forward_counts_as_narrower_exactly_if_it_stops_some_topic():
    filters = ["#", "+", "a", "a/#", "a/+", "+/b", "a/b", "a/+/#", "a/b/c", "$a/#"]
    topics = ["/".join(levels) for depth in range(1, 5) for levels in product([*"abcd", "$a"], repeat=depth)]
    for old, new in product(filters, repeat=2):
        before, after = settings(forward=[old]), settings(forward=[new])
        stops = any(map(Forwarding(after).is_unmatched, filter(Forwarding(before).is_event, topics)))
        assert bool(narrowing(before, after)) == stops, (old, new)


@pytest.mark.parametrize(
    ("count", "prefix", "ending"),
    [(100, "plc", "plc/00035 and 64 more"), (2, "ü" * 30_000, "üü/00001")],
    ids=["many", "long"],
)
def test_a_list_of_topics_is_short_and_says_what_it_leaves_out(count, prefix, ending):
    text = some_topics([f"{prefix}/{number:05}" for number in range(count)], 400)
    assert (text[-len(ending) :], len(text) < 450) == (ending, True)
