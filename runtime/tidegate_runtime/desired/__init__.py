"""The desired state of sites, and the state machine that brings each site there. It does no I/O (ADR 0058).

operator --declarations, labels, accounts--> tidegate.desired --+
edges --status reports--> tidegate.edges ----------------------+--> Reconciler --commands--> edges
status, a waiting command <-- tidegate.convergence <--progress------+
"""
