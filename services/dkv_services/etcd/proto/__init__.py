"""The messages and methods of etcd's API. `etcd_pb2` is generated from etcd.proto."""
