"""Clients, clusters and fixtures for tests of dkv's etcd-compatible API."""
