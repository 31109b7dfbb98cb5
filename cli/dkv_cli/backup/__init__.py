"""Backups: saving one from a cluster or from a survivor's directory, and making nodes from one.

file_format.py   writes, reads and verifies a file
rotation.py      keeps the newest files in a folder
restore.py       makes a data directory from it
quorum_loss.py   finds the best survivor of a lost cluster, and saves its state
"""
