"""Starts the tests' `tidegate` processes by forking one that has done the imports, which saves about a second each.

Each pytest process has one fork server. A forked process has its own pid, and the caller's variables, folder, umask,
standard streams, and network and mount namespaces. Where a fork would differ from a real start, as with another
release's PYTHONPATH or with libfaketime, the server declines, and the program starts as usual.
"""
