"""A FIFO work queue with at-least-once delivery.

    queue = AsyncWorkQueue(kv, "emails")
    await queue.put("ada@example.com")

    async with await queue.claim() as job:
        await send_email(job.text)

A job's key stays in place until the job is acknowledged. A worker claims it by letting the cluster
create a second key with a lease, so the job becomes available again by itself if the worker dies.

    keys           the layout of a queue's keys
    queue          the methods of producers and workers
    producer       the operation that adds a job
    cancel         removing jobs by their ids
    taker          asking the cluster for jobs
    idle           waiting until there may be some
    clock          the time by which jobs are due
    feature_level  failing clearly on a cluster that is too old
    claim          starting, releasing and moving a job; counting its crashes
    claim_lease    the lease that a worker's claims share
    retry_policy   backoff, and the limit on attempts
    dead_letters   what workers record about a dead letter
    job            what applications do with a claimed job
    ack_outcome    settling an acknowledgement whose response was lost
    worker         calling a handler for each job, in the background
    exchange       acknowledging a worker's jobs and taking the next ones in one write
    blocking       the classes for `Client`

For operators:

    admin           their methods; blocking_admin has those for `Client`
    view            reading a queue as of one revision
    status          counting its jobs
    listing         listing them
    search          finding the queues below a prefix
    check           judging a status, for monitoring
    pause           pausing and resuming
    triage          retrying and deleting dead letters
    append          the operation that adds an existing job
    bulk            batches of changes, and their report
"""
