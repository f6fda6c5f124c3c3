"""A small Kafka client that finds leaders, produces ready-made record batches, and reads internal streams.

It keeps to the public protocol, so that the core may be this project's or any Apache Kafka from 2.4 on.

    api.py           the requests and responses other than Produce, and who leads which partition (sans-IO)
    produce.py       Produce by hand: the batch's bytes are passed on, not copied into a message
    limits.py        what the cluster limits, asked before the first batch
    client.py        connections whose versions fit, reconnects, metadata refresh
"""
