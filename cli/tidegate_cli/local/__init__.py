"""A whole Tidegate on this machine, each part its own process: what `tidegate demo` and `tidegate dev` have in common.

`processes` starts parts and ends them, `topology` knows what each is started with, `relay` is the cable between
edge and bridge, `core_view` asks the core, `narrator` tells people.
"""
