"""Tools that put a cluster to the test: the load generator and the linearizability checker."""
