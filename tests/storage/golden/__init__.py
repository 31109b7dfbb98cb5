"""Golden files that each release has written and that later releases must be able to read.

There is one directory per release. Recorded files never change, so their names and JSON keys are
those of the release that introduced them.

    levels.json             The feature level of all that replicas must agree on (see levels.py).
    log.jsonl               Log entries with their state hashes and responses (see log.py).
    messages.json           An encoded example of each peer message (see peer_messages.py).

    directory.tar.gz        A node's data directory (see sample_node.py).
    expected.json           The expected contents of that directory.
    backup.dkv              That node's data, from `dkvctl snapshot save`.
    etcd_snapshot.db.gz     That node's data, as `etcdctl snapshot save` gets it.
    export.jsonl            That node's data, from `dkvctl export`.
    repository.zip          An encrypted continuous backup (see sample_repository.py).
    repository.json         Its expected contents. repository.identity is the key that decrypts it.

    credentials.tar.gz      A CA's directory, a bundle and contexts (see `user_files`).
    rotation.tar.gz         A CA's directory during a rotation.
    queue.tar.gz            A data directory with a job in each state. queue.json has their ids.
    queue_options.json      Unique, delayed, running and crashing jobs, dead letters, and pauses.
    queue_export.jsonl.gz   The export of a queue.
    import_progress.json    What the import of that export has recorded.
    import_refusal.json     An import of refused_job.jsonl, whose job's unique name was taken.
    stuck_job.json          A job that could not move to its dead-letter queue.
    queue_failures.json     Failing jobs, one that waits to become a dead letter, and given-up ones.
    queue_rerun.json        A running unique job, for which a put has asked for another run.
    process_worker.json     A worker of two queues, and the jobs whose processes have ended.
    django_tasks.json       Django's tasks in each state, and their results.
    schedules.json          The records of scheduled tasks.
    schedule_controls.json  Their pauses, and a triggered run.
    schedule_work.json      A request that waits, and a run in progress after a failed one.
    beat.json               Celery beat's list of entries, and their records.
    holders.json            The keys of held locks and permits, a leader and a registration.

    released                An empty file that keeps the directory from being recorded again.

A release has the first three only if they differ from those of every earlier release.
local_settings.db has no sample, because a node recreates it.

`make regenerate` records the current release, until that has been released.
"""
