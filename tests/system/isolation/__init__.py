"""Tests that a client that floods a node cannot deny service to other users. See `harness`."""
