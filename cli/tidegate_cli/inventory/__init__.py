"""Keeps what an operator knows about the sites of a fleet: their labels and their device accounts.

labels.py     labels, and selecting sites by them
folder.py     the files in the CA's folder
lists.py      CSV lists of sites and devices
accounts.py   changes to accounts, and sending them to edges
"""
