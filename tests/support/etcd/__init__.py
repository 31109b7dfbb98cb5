"""Clients, clusters and fixtures for tests of the etcd port."""
