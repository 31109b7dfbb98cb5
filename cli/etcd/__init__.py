"""The etcd port: a child process of the node that serves etcd's v3 API."""
