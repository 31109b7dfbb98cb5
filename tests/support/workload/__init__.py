"""The checked workload, which runs in the background while a test disturbs a real cluster.

    with cluster.client() as kv, Workload([Recorder(kv, 1), Recorder(kv, 2)]) as workload:
        cluster.kill(cluster.leader())
    assert workload.errors == []

Modules:
    runner: `Workload`, which runs the clients and checks what they have observed.
    checks: The checks of reads, writes, watches and locks.
    native: Watches and locks through dkv's own client. Reads and writes need only a `Recorder`.
    etcd: Reads, writes, watches and locks through etcd's API.
    process: Runs the workload in a pod, or with the client library of another release.
"""
