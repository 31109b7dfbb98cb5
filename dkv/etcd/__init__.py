"""The etcd port: a child process of the node that serves etcd's v3 API.

    main, settings, log           the process, what its node tells it, and its log lines
    port, connection, tls         the socket, the limits of connections, and their encryption
    budgets, scheduler            what each user may take of memory, time and the node
    grpc_server, json_gateway     the two protocols; each has a codec, which fills a response_body
    messages, methods             etcd's API as tables
    dispatcher, services          runs a call; which handler serves which method
    users, tokens, passwords      who makes a call
    call, node_view, errors       what a handler knows, and how it fails
    kv, watch, leases, locks, cluster, maintenance, auth      the handlers

The handlers take and return dicts. They know no library of HTTP/2, protobuf or TLS.
"""
