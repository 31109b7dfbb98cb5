"""What it takes to live in an application's process, which dkv does not control.

    process_identity  telling a forked child from its ancestors
    forks             resetting the clients in a forked child, with signals held back
    gevent            threads and waits, whether or not gevent has patched the standard library
    uwsgi             the options that make a thread safe under uWSGI
    timers            asyncio's timers, in versions that outlast a test's frozen time
    failures          what an application's error means: a failure, a cancellation or an exit
    tracebacks        formatting an error in a process that can open no more files

The system calls behind these, such as the clocks and the signal mask, are in `dkv._host`.
This file imports nothing, because `timers` and `failures` load asyncio, which `Client` defers.
"""
