"""Lists the entries of the troubleshooting page that the tests provoke."""

from __future__ import annotations

TROUBLES = {
    "a misspelled setting": "did you mean uplink?",
    "a wrong port": "can't be reached: Connection refused... -> is it running?",
    "a port in use": "taken by ... tidegate core ... -> stop that process, or listen elsewhere",
    "a host name that resolves to the wrong address": "its name resolves to 127.0.0.1",
    "an IPv6 address that the machine does not have": "this machine has no such address",
    "plain text to a TLS port": 'it speaks TLS -> uplink = "mqtts://gw.example.com:8883"',
    "TLS to a plain-text port": 'it does not speak TLS -> uplink = "mqtt://...',
    "the wrong CA": "not signed by a CA in tls_authorities -> put the authority.crt",
    "an address that is not in the certificate": "-> use a name that its certificate has",
    "a certificate that has expired": "it expired on",
    "an edge id that differs from the certificate's name": '-> set id = "plant-9"',
    "another edge's data": "belongs to the edge 'plant-8'",
    "another node's data": "belongs to node 1, but this is node 5",
    "a disk that is nearly full": "the minimum is ... -> free up space",
    "a read-only disk": "Read-only file system -> look for disk errors in dmesg",
    "a file that the service may not read": "runs as a user who may not read",
    "missing rights on the core": "may not write ... -> an administrator can run: tidegate acl add",
    "a client without TLS": "it speaks TLS -> give tls_certificate",
    "no consumer reads the loss records": "no consumer group reads tidegate.losses",
    "a cloned SD card": "another edge has this id, at 10.0.3.2",
    "a clock that is an hour off": "60 minutes off the bridge's",
    "a core without a majority": "lost contact with a majority of the cluster",
    "a site is offline": "TidegateEdgeOffline",
    "a stream is refused": "TidegateEdgeRefused",
    "an edge has dropped events": "TidegateEventsLostFarAway",
    "an SD card wears too fast": "TidegateCardWearsFast",
    "a certificate expires within a month": "TidegateCertificateEndsSoon",
    "two edges have the same id": "TidegateEdgeHasTwin",
    "an edge's clock is off": "TidegateEdgeClockIsOff",
    "a node is down, so partitions lack a replica": "TidegatePartDown",
    "two nodes are down": "TidegateNoController",
}
"""By cause, the line that `doctor` prints or the alert that fires."""
