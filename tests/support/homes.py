"""Keeps tests away from the real home folder and /etc, where contexts and the state of `tidegate dev` are saved."""

import os


def private_home(directory):
    """Return the variables with which `tidegate` keeps the user's and the machine's files below `directory`."""
    return {
        "XDG_CONFIG_HOME": str(directory / "home/.config"),
        "XDG_STATE_HOME": str(directory / "home/.local/state"),
        "TIDEGATE_ROOT": str(directory),
    }


def clean_environment():
    """Return this process's variables without Tidegate's settings. The private home of the test run stays."""
    return {
        name: text for name, text in os.environ.items() if name == "TIDEGATE_ROOT" or not name.startswith("TIDEGATE_")
    }
