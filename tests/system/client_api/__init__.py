"""The Python client's public API, tested on a `MemoryCluster` and on three real nodes."""
