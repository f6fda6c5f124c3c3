"""The bridge receives batches from edges, checks them, and produces them to the core.

    uplink/     handshakes, batches and acknowledgements
    kafka/      the client that produces the batches
    commands/   commands and the desired state, on their way to the edges
    sites/      which sites may connect, and how they join
    status/     the status reports of edges and bridges

A command travels against the events. The SDK writes it to the core, and `commands/downlink.py` notifies the edge,
which then fetches it.

On Apache Kafka, the bridge itself enforces retention by arrival in `kafka/retention.py`. It also recognises the
retransmissions of producers that Kafka has forgotten, in `kafka/duplicate_rule.py`.
"""
