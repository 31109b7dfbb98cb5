"""The network layer of the etcd API: connections, TLS, gRPC, the JSON gateway and their codecs."""
