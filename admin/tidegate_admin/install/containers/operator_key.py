"""Takes the operator's key out of the volume that the services mount, where versions up to 0.6.0 kept it."""

from tidegate_admin.install.server.layout import OPERATOR_KEY, ServerLayout
from tidegate_admin.install.server.settings import ADMIN
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.files import replace_file


def hide_operator_key(layout: ServerLayout) -> None:
    """Move the key, and the copies that restores have set aside, to the CA's volume. Raises `OSError`.

    Each key is written before its file is deleted. If the link is missing after an interruption, it is made again.
    """
    key = layout.root / OPERATOR_KEY
    if (place := layout.place_of(key)) == key or not CaFolder(layout.pki).has_ca:
        return  # a volume without the CA may stand for one that is not mounted
    if not key.is_symlink() and key.with_name(f"{ADMIN}.crt").exists() and (key.exists() or place.exists()):
        layout.write(key, (key if key.exists() else place).read_bytes(), mode=0o600)
    for aside in layout.etc.parent.glob(f"{layout.etc.name}.replaced.*"):
        if (copy := aside / key.relative_to(layout.etc)).is_file() and not copy.is_symlink():
            moved = place.with_name(place.name + aside.name.removeprefix(layout.etc.name))
            replace_file(moved, copy.read_bytes(), mode=0o600)
            copy.unlink()
            copy.symlink_to(moved)
