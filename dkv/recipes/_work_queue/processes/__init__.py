"""The process worker: a parent that holds the claims, and children that run the handler.

    parent ──▶ guard ──▶ child ──▶ the handler's own processes

The parent runs none of the application's code, so no job can keep it from renewing its claims. Each
child is a fresh interpreter that runs one job at a time. Its guard (`dkv._guard`) kills it, with
its descendants, unless the parent keeps confirming that the job's claim is held.

The guard must be the child's parent to adopt its orphans, so `subprocess` starts both. The pools of
`multiprocessing` have no place for a guard, and their connections block: a child that stopped in
the middle of a message would freeze the parent.

    run          what commands call: the client, the signals and the worker
    options      the worker's options
    errors       why a job was killed
    worker       runs each claimed job in a child, and records its outcome
    attempt      the conversation about one job: its calls, its time limit and its line in the log
    ack_gate     lets quick jobs share their acknowledgements
    pool         keeps the children alive
    child        the parent's side of one child
    messages     what a parent and a child tell each other
    child_main   the child's program
    child_job    the job that a handler receives
    child_path   keeps the project's files from replacing the modules that dkv imports

A job can outlive its claim while the whole machine or container is frozen. The programs that a
handler has started also survive if the guard is killed together with the parent, as by `pkill -9 -f
dkv`. On macOS, so can a process that leaves the child's process group.

If a new child cannot start, the parent logs why, keeps trying, and claims no job for it meanwhile.
The jobs of an asynchronous handler share their child's event loop, which also runs between them.
Code after `ack`, `retry`, `fail` or `release` still runs, within the time limit.
"""
