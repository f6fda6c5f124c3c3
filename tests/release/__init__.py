"""`make release-check`, which runs everything that tests a promise."""
