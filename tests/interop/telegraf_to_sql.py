"""What the recipes for OPC UA and Modbus share: Telegraf, a gateway, and a PostgreSQL sink with default settings."""

from contextlib import contextmanager, suppress

import psycopg

from tests.interop.site_programs import telegraf_with
from tests.support.gateway import Gateway
from tests.support.postgres import Postgres, query
from tests.support.processes import Process, TidegatePart
from tests.support.waiting import wait_until

DEADLINE_S = 120
PLUGINS = ("inputs.modbus", "inputs.opcua_listener", "processors.starlark", "outputs.mqtt", "serializers.json")


@contextmanager
def gateway_with_sink(directory, *edge_options):
    """Yields the gateway and the database's DSN. The sink starts before the edge has sent anything."""
    with Postgres() as postgres, Gateway(directory, options={"edge": list(edge_options)}) as gateway:
        gateway.start("core", "bridge")
        dsn = postgres.new_database()
        with TidegatePart(["sink", "postgres", "--core", gateway.address("core"), "--dsn", dsn], directory) as sink:
            sink.wait_ready()
            gateway.start("edge")
            yield gateway, dsn


def telegraf(config, gateway):
    program = telegraf_with("plc", *PLUGINS)
    path = gateway.directory / "telegraf.conf"
    path.write_text(config.replace("127.0.0.1:1883", gateway.address("edge")))
    return Process([str(program), "--config", str(path)], gateway.directory / "telegraf.log")


def wait_for_rows(dsn, statement, count, agent):
    """Return the statement's rows, once there are at least `count`."""

    def has_rows():
        assert agent.running(), agent.output()
        with suppress(psycopg.errors.UndefinedTable):
            return len(query(dsn, statement)) >= count
        return False

    wait_until(has_rows, DEADLINE_S, f"{count} readings are in SQL")
    return query(dsn, statement)


def printed_rows(table):
    """The cells of a table as psql prints it."""
    return [[cell.strip() for cell in line.split("|")] for line in table.splitlines()[2:]]
