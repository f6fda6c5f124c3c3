"""What a customer's reader, a monitor and the alarm service can read, on the built-in core and on Apache Kafka."""

import asyncio
import json
from contextlib import aclosing

import pytest

from tests.admin.observe.looking import see, watching
from tests.e2e.two_customers import add_site, login_of, send, server
from tests.support.server import PATIENCE_S
from tests.support.waiting import wait_until
from tidegate import BlockingConsumer
from tidegate.errors import RefusedError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate.mapping_store import read_mappings
from tidegate_admin.cluster.stream_selection import StreamSelection
from tidegate_admin.fleet.desired.label_reader import LabelReader
from tidegate_admin.settings.reader_settings import ReaderSettings
from tidegate_values.payloads import values_of

__all__ = ["server"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def scale(server, topic_filter, setting):
    server.must("mapping", "set", topic_filter, f"--field=c {setting}")


def ask(login, job):
    async def run():
        async with KafkaAdmin(login.core, login=login) as admin:
            return await job(admin)

    return asyncio.run(run())


async def everything(admin):
    """Return the names of all streams and groups that a login sees, and all records that it can read."""
    seen = [*(topics := (await admin.describe_cluster()).topics), str(await admin.list_groups())]
    for stream in topics:
        try:
            seen += [str((one.key, one.value, one.headers)) async for one in StreamTail(admin, stream).read_on()]
        except RefusedError:
            continue
    return "\n".join(seen)


async def readable_by(properties):
    settings = ReaderSettings(client_properties=properties, stream=["*", "acme.events"])
    async with aclosing(StreamSelection(settings)) as selection:
        await selection.update()
        return selection.readable


def next_number(events, topic):
    return next(values_of(event)[0].number for event in events if event.topic == topic)


def test_a_reader_gets_each_mapping_before_its_event_and_nothing_of_another_customer(server):
    send(server, "acme-1", "freezers/1")
    send(server, "globex-1", "freezers/globex")
    server.must("reader", "add", "acme", "--stream=acme.*")
    scale(server, "freezers/+", "scale=0.1")
    scale(server, "globex/lab/+", "scale=3")
    scale(server, "ovens/+", "scale=2")
    scale(server, "ovens/+", "scale=5 site=acme-2")
    scale(server, "ovens/+", "scale=7 site=globex-1")
    server.must("mapping", "name", "globex vaccines", "--site=globex-1", "--topic=freezers/globex")
    login = login_of(server, "acme")
    with BlockingConsumer("acme.events", core=login.core, login=login) as consumer:
        events = iter(consumer)
        assert next_number(events, "freezers/1") == 10
        send(server, "globex-1", "globex/lab/1")
        send(server, "acme-1", "ovens/1")
        assert next_number(events, "ovens/1") == 200
        add_site(server, "acme-2")
        send(server, "acme-2", "ovens/2")
        assert next_number(events, "ovens/2") == 500
        scale(server, "freezers/1", "scale=4")
        wait_until(lambda: consumer.mappings.find("freezers/1").topic == "freezers/1", PATIENCE_S, "the change arrives")
    assert asyncio.run(readable_by(server.home / "acme.properties")) == ("acme.*",)
    for_stored_events = asyncio.run(read_mappings(login.core, login))
    for_stored_events.require("acme-2", "ovens/2")
    with pytest.raises(RefusedError, match="does not get the mappings"):
        for_stored_events.require("acme-1", "freezers/expired")
    seen = ask(login, everything)
    assert ("ovens/+" in seen, "globex" in seen) == (True, False)
    (listed,) = (
        one for one in json.loads(server.must("reader", "list", "--json").stdout)["readers"] if one["name"] == "acme"
    )
    assert listed["streams"] == ["acme.*", "tidegate.latest.acme.*", "tidegate.mappings.acme"]

    for option in ("--completeness", "--stream=tidegate.births", "--stream=tidegate.mappings"):
        assert "--all-sites" in server.run("reader", "add", "acme", "--stream=acme.*", option).stderr
    assert "globex" not in ask(login, everything)

    server.must("reader", "remove", "acme")
    server.must("reader", "add", "acme", "--stream=globex.*")
    assert "acme-1" not in ask(login_of(server, "acme"), everything)
    server.must("reader", "remove", "acme")


def test_status_lists_an_earlier_reader_which_keeps_reading_while_it_is_narrowed(server):
    scale(server, "pumps/+", "scale=2")
    scale(server, "globex/pumps", "scale=3")
    for name in ("old", "ours"):
        server.must("reader", "add", name, "--stream=acme.*")
        server.must("acl", "add", name, "--allow=read", "--stream=tidegate.mappings,tidegate.edges")
        server.must("acl", "remove", name, "--allow=read", f"--stream=tidegate.mappings.{name}")
    status = " ".join(server.run("status").stdout.split())
    assert "`tidegate reader narrow old`" in status
    assert "`tidegate reader add ours --stream 'acme.*' --all-sites`" in status
    login = login_of(server, "old")
    with BlockingConsumer("acme.events", core=login.core, login=login) as consumer:
        send(server, "acme-1", "pumps/1")
        assert next_number(events := iter(consumer), "pumps/1") == 200
        assert "globex" in ask(login, everything)
        server.must("reader", "narrow", "old")
        wait_until(lambda: not consumer.mappings.find("globex/pumps"), PATIENCE_S, "it follows its copy")
        send(server, "acme-1", "pumps/2")
        assert next_number(events, "pumps/2") == 200
    assert "globex" not in ask(login, everything)
    server.must("reader", "add", "ours", "--stream=acme.*", "--all-sites")
    assert "reader narrow" not in server.run("status").stdout


def test_a_monitor_and_an_alarm_service_do_their_jobs_without_a_secret_also_after_an_upgrade(server):
    (server.home / "site.toml").write_text('[all]\nproxy = "http://user:opensesame@127.0.0.1:1"\n')
    server.must("config", "apply", "site.toml", "--site=globex-1", "--hold=1s", "--no-wait")
    server.must("device", "add", "acme-1/second")
    server.must("site", "label", "acme-1", "region=north")
    server.must("command", "send", "acme-1", "probe", "defrost", "--wait=0")
    # These are the ACLs that earlier versions added for the two roles.
    for name, role in (("oncall", "monitor"), ("alarm-service", "alarms")):
        server.must("reader", "add", name, "--stream=acme.*")
        server.must("acl", "add", name, f"--role={role}")
    server.must("acl", "remove", "oncall", "--deny=read", "--stream=tidegate.commands,tidegate.commands.*")
    server.must("acl", "remove", "oncall", "--deny=read", "--stream=tidegate.desired,tidegate.desired.accounts")
    server.must("acl", "remove", "oncall", "--deny=read", "--stream=tidegate.outcomes,tidegate.convergence")
    server.must("acl", "add", "alarm-service", "--allow=read", "--stream=tidegate.desired,tidegate.convergence")
    server.must("acl", "remove", "alarm-service", "--allow=read", "--stream=tidegate.fleet.sites")
    monitor, alarms = login_of(server, "oncall"), login_of(server, "alarm-service")
    assert all(secret in ask(monitor, everything) for secret in ("opensesame", "$7$"))
    assert "opensesame" in ask(alarms, everything)
    status = " ".join(server.run("status").stdout.split())
    assert ("`tidegate reader repair`" in status, "`tidegate reader narrow alarm-service`" in status) == (True, True)

    scale(server, "pumps/+", "scale=2")
    server.must("reader", "add", "denied", "--stream=acme.*")
    server.must("acl", "add", "denied", "--allow=read", "--deny=read", "--stream=tidegate.mappings")
    server.must("acl", "remove", "denied", "--allow=read", "--stream=tidegate.mappings.denied")
    server.must("bridge", "install")  # as the upgrade of the package does
    assert "tidegate.mappings.denied" in ask(login_of(server, "denied"), everything)
    for login in (monitor, alarms):
        seen = ask(login, everything)
        assert ("opensesame" in seen, "$7$" in seen) == (False, False)
    assert "tidegate reader" not in server.run("status").stdout
    assert ask(alarms, lambda admin: LabelReader(admin).read_on())["acme-1"] == {"region": "north"}

    async def watch():
        async with watching(monitor.core, login=monitor) as feed:
            feed.follow_commands()
            await see(feed, lambda seen: any(one.payload == "defrost" for one in seen.commands))
            await see(feed, lambda seen: any(one.site == "globex-1" for one in seen.differences))

    asyncio.run(watch())
