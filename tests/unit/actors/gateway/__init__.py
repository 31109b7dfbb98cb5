"""Unit tests for the gateway actor."""
