"""What `tidegate doctor` looks at: the machine, the settings, and whether what is needed answers.

Each check measures (reads files, times a disk, connects), and judges what it measured in a function without I/O.

    findings.py    verdicts, and what a check has to say
    checks.py      what there is to check for a part and its settings, and the order
    machine.py     Python and packages, the clock, open files, memory
    data_dir.py    the data directory, room on it, and whether its fdatasync is to be believed
    start.py       whose the data are, the certificate's name, device accounts, the service's rights
    running.py     what a part that runs knows of itself; the life of an edge's card
    ports.py       whether ports are free, and who has them
    tls.py         the certificate, and ports that others reach without TLS
    mqtt.py        a CONNECT to a bridge or broker
    core.py        the cluster: nodes, and whether every partition is led
"""
