"""Drive the Python client without a real cluster, and read its log."""
