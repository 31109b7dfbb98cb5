"""The load generator behind `dkvctl bench`. The entry point is `runner.Benchmark`.

The generator often shares a machine with the nodes that it measures, so it can spend only
microseconds per operation. It therefore bypasses `Client`, but speaks the same protocol, including
sessions and certificates, and checks every reply.
"""
