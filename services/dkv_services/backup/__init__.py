"""Backup files and repositories: their formats, encryption and storage, and the backup agent."""
