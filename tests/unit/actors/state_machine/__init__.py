"""Unit tests for the state machine actor."""
