"""Unit tests of the conformance kit."""
