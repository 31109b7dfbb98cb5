"""Backups: file_format.py writes, reads and verifies a file; parts.py reads a running replica."""
