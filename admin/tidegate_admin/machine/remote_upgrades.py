"""The program that a site's installer runs in a new version after its trial, so that the installer is replaced too.

Every installer since 0.3.0 runs it by this path, and ignores a failure. So the path must never change.
"""

from tidegate_admin.install.remote_upgrades import set_up

if __name__ == "__main__":
    set_up()
