"""Runs a whole Tidegate on this machine, one process per component, for `tidegate demo` and `tidegate dev`.

`processes` starts and stops components, and `topology` builds their arguments. `relay` simulates the link between edge
and bridge, `core_view` queries the core, and `narrator` prints progress. `core_access` holds the core's addresses and
login, and `external_core` handles a cluster that was not started here. `amqtt_broker` and `apache_kafka` run the
programs of other projects. `pidfd` signals a process safely.
"""
