"""Checks the CA's folder for damaged files, and for a rotation that has not finished."""

from pathlib import Path

from tidegate_admin.trust.ca.bridge_addresses import BridgeAddresses
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.inventory import Inventory
lazy from tidegate_admin.trust.ca.rotation import FolderRotation, State


def check_folder(directory: Path) -> None:
    """Read the CA, the bridges' addresses and the inventory. Raises `ConfigError` if a file exists and is damaged."""
    if not directory.is_dir():
        return
    folder, inventory = CaFolder(directory), Inventory(directory)
    if folder.ca.key.exists():
        FolderRotation(directory).check_key()
    if folder.bridge_addresses.exists():
        BridgeAddresses.read(directory)
    inventory.declarations()
    for site in inventory.sites():
        inventory.accounts(site)


def is_retiring(directory: Path) -> bool:
    """Whether the retirement of an old CA has begun and not finished. Raises `ConfigError` or `OSError`."""
    if not CaFolder(directory).rotations.exists():
        return False
    try:
        rotation = FolderRotation(directory)
    except ModuleNotFoundError:
        return False
    return rotation.state is State.RETIRING or rotation.has_new_key
