"""The etcd port's network layer: connections, TLS, gRPC, the JSON gateway and their codecs."""
