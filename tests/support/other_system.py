"""Runs Python as Tidegate's own modules would find it on another system: `other_system.py win32 -m tidegate status`.

They get that `sys.platform`, and lack the modules and names that it lacks. Libraries still see Linux.
"""

import asyncio
import builtins
import runpy
import sys

LINUX = "memfd_create fdatasync posix_fadvise eventfd epoll O_PATH CLOCK_BOOTTIME TCP_USER_TIMEOUT SOCK_NONBLOCK"
UNIX = """fcntl grp pwd resource termios tty syslog geteuid getuid chown fchown fchmod fork pread statvfs sysconf uname
sync O_NONBLOCK O_CLOEXEC O_DIRECTORY SIGHUP SIGKILL SIGPIPE SIGUSR1 SIGWINCH alarm AF_UNIX clock_gettime poll"""

platform, flag, target, *arguments = sys.argv[1:]
missing = {*LINUX.split(), *(UNIX.split() if platform == "win32" else ())}
real_import = builtins.__import__


class Reduced:
    def __init__(self, module):
        vars(self).update(module=module, platform=platform)

    def __getattr__(self, name):
        if name in missing:
            raise AttributeError(f"{platform} has no {self.module.__name__}.{name}")
        return getattr(self.module, name)

    def __setattr__(self, name, value):
        setattr(self.module, name, value)


def import_reduced(name, scope=None, *more, **keywords):
    is_ours = (scope or {}).get("__name__", "").startswith("tidegate")
    if is_ours and name in missing:
        raise ModuleNotFoundError(f"{platform} has no module {name}", name=name)
    module = real_import(name, scope, *more, **keywords)
    return Reduced(module) if is_ours and name in ("os", "select", "signal", "socket", "sys", "time") else module


def refuse_linux_paths(event, details):
    is_linux_path = event == "open" and str(details[0]).startswith(("/proc/", "/dev/shm"))
    assert not is_linux_path, f"{platform} has no {details[0]}"


builtins.__import__ = import_reduced
sys.addaudithook(refuse_linux_paths)
if platform == "win32":
    for method in ("add_reader", "add_signal_handler"):
        setattr(asyncio.SelectorEventLoop, method, getattr(asyncio.AbstractEventLoop, method))
sys.argv = [target, *arguments]
if flag == "-m":
    runpy.run_module(target, run_name="__main__")
else:
    exec(target, {"__name__": "__main__"})
