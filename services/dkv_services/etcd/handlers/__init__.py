"""The handlers that translate etcd's methods into dkv operations. `registry` lists them."""
