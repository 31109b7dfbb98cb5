"""Object stores and other helpers for testing backups."""
