"""Runs the etcd clients for Go and Java through failures of their streams."""
