"""A small Kafka client that finds leaders, produces ready-made record batches, and reads internal streams.

It keeps to the public protocol, so that the core may be this project's or any Apache Kafka from 2.4 on.

    api.py           the requests that only the bridge sends (sans-IO)
    limits.py        what the cluster limits, asked before the first batch
    client.py        the runtime's cluster client, with channels for batches and the creation of missing topics
"""
