"""The programs around a node: the etcd port, backups, the dashboard and the operators' tools.

They use a node through its client port, or work on the files of a stopped one. Nothing here is a
public API. ARCHITECTURE.md lists the packages.
"""
