"""What differs on Windows. These tests are skipped elsewhere; see `make windows-test`."""
