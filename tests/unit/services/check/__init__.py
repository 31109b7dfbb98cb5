"""Unit tests of the load generator and the linearizability checker."""
