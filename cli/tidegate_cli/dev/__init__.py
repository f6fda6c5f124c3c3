"""`tidegate dev`: a whole Tidegate on a developer's machine, with data that stays, and faults on request.

`environment` runs it: `data_dir`, `state` and `ports` are what stays, `parts` and `keeper` the processes, `supervisor`
their owner, `control` how other terminals talk to it. `welcome` and `recipes` greet people. `kill_leader` and
`cut_uplink` break something from another terminal and watch, with `witness` counting what a consumer reads.
"""
