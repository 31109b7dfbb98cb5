"""Tests of `make bench` with real processes."""
