"""Tests of the etcd port: the child process with which a real node serves etcd's API."""
