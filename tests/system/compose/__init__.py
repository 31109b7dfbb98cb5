"""Tests of the Docker Compose deployment (`make compose-test`)."""
