"""Unit tests of the etcd port."""
