"""Gives a server that has joined a context, so that `tidegate status` works there without the first server."""

from tidegate_admin.install.installation import Installation
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.trust.contexts.store import Context, ContextFile
from tidegate_runtime.address import Address


def provide_context(service: Installation) -> None:
    """Save a context with the login of an installed node or bridge that `server join` has set up.

    An existing context stays, except that a node's replaces a bridge's, which may not list consumer groups.
    """
    layout, settings = ServerLayout(service.root), dict(service.settings())
    key = settings.get("tls_key")
    if layout.record.exists() or not (settings.get("join") and key and key.parent == layout.tls):
        return
    if settings.get("client_properties"):
        login = {"client_properties": str(settings["client_properties"])}
    else:
        login = {name: str(settings[name]) for name in ("tls_certificate", "tls_key", "tls_authorities")}
    is_node = service.component == "core"
    nodes = [settings["advertise"], *settings["voters"]] if is_node else settings["core"]
    core = ",".join(dict.fromkeys(str(node).rpartition("@")[2] for node in nodes if node))
    file, name = ContextFile.of_machine(layout.root), Address.parse(settings["join"]).host.strip(":")
    saved = file.read()
    before = saved.contexts.get(name)
    is_bridges = before and before.login.get("tls_certificate") == str(layout.renewed("bridge"))
    if core and (before is None or (is_node and is_bridges)):
        file.save(Context(name=name, core=core, login=login), use=saved.current is None)
