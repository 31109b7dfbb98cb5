"""Unit tests for the `dkv_actors` package."""
