"""The etcd port: a child process of the node that serves etcd's v3 API.

The port keeps no data. It translates each etcd call into requests of dkv's own protocol, and sends
them to its node like any other client. A call passes through:

    transport/    connections, TLS, gRPC and the JSON gateway
    dispatcher    authenticates the caller (auth/), reads the request and runs the handler
    handlers/     one handler per method; handlers take and return the messages in proto/

`memory` limits memory, `budgets` what each user may have in flight, and `scheduler` shares CPU time
between users. `main` is the entry point of the process.
"""
