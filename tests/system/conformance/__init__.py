"""Tests of the wire protocol, and of the conformance kit for client libraries."""
