"""Unit tests of the linearizability checker."""
