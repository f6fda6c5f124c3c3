"""`tidegate dev`: a whole Tidegate on a developer's machine, with data that stays, and faults on request.

`environment` runs it as `options` say. `data_dir` and `state` are what stays, `keeper` keeps a process running and
`supervisor` owns them all. Other terminals say what is in `control`, through `remote`; from there `faults` breaks
something, with `witness` counting what a consumer reads. `welcome` greets people.
"""
