"""Tests of the etcd port."""
