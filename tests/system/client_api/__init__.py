"""The Python client as programs use it: on a `MemoryCluster`, and on three real nodes."""
