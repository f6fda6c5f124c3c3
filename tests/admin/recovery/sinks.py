"""Installs a PostgreSQL sink on a server whose services do not run."""

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.sink import install_sink


def install(server, dsn, name="sink-postgres", **settings):
    login = str(server.etc / "kafka/client.properties")
    install_sink(ServerLayout(server.root).installation(name), {"dsn": dsn, "client_properties": login, **settings})
