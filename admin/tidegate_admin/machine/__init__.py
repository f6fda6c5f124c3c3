"""Holds the one module path that the installers at the sites run. Their copies can't be changed from here."""
