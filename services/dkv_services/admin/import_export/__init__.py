"""Bulk export and import of keys and values. For full backups, see `dkv_services.backup`."""
