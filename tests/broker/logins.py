"""Logs clients in to a broker without sockets, and subscribes them."""

from tidegate_broker.access import Client
from tidegate_wire.mqtt.packets import Connect, Subscribe, Subscription


class OnlyTele:
    def may_publish(self, _client, topic):
        return topic.startswith("tele/")

    def may_hear(self, _client, _topic):
        return True


def log_in(bench, client_id, username, *, clean_start=True):
    client = bench.socket()
    client.send(Connect(client_id=client_id, clean_start=clean_start))
    client.connection.admit(Client(client_id, username), bench.now_s)
    bench.server.flush()
    bench.settle()
    client.connack = client.read()[0]
    return client


def subscribe_packet(filters):
    return Subscribe(packet_id=1, subscriptions=tuple(Subscription(topic_filter=one) for one in filters))


def granted(client, filters):
    client.send(subscribe_packet(filters))
    return client.read()[0].reason_codes.count(0)
