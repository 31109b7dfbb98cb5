"""Tests that the backups of dkv 0.5.0 stay readable."""
