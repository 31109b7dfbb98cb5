"""Backup files: their format, downloading them from a cluster, and rotating them."""
