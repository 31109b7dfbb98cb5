"""A random workload on the real stores, shared by the crash tests and the corruption tests."""
