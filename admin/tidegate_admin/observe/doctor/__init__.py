"""Implements the checks of `tidegate doctor`: the machine, the settings, and the services that a component needs.

Each check has a `measure_` function that does the I/O, and a `judge_` function that turns the result into findings.

    findings.py    the result of a check
    checks.py      which checks apply to a component, and in which order
    machine.py     Python and packages, the clock, open files, memory
    data_dir.py    the data directory, its free space and its fdatasync latency
    start.py       the data's owner, the certificate's name, device accounts, the service's permissions
    running.py     the status of a running component, and the lifetime of an edge's SD card
    ports.py       whether ports are free, and which process holds them
    tls.py         the certificate, and public ports without TLS
    mqtt.py        a CONNECT to a bridge or broker
    core.py        the cluster: nodes, and whether every partition has a leader
    sink.py        a sink's destination
    site_list.py   the cluster's list of joins and revocations
"""
