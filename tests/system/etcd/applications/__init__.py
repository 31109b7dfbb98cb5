"""Kubernetes and Patroni, running against the etcd port."""
