"""A FIFO work queue with at-least-once delivery.

    queue = AsyncWorkQueue(kv, "emails")
    await queue.put("ada@example.com")

    async with await queue.claim() as job:
        await send_email(job.text)

A job's key stays in place until the job is acknowledged. A worker claims it by creating a second
key with a lease, so the job becomes available again by itself if the worker dies.

    keys           the layout of a queue's keys
    queue          adding jobs, and waiting for the next ones
    claimer        choosing which jobs to claim, and how many at once
    search         finding and reading the available jobs
    claim          claiming, releasing and moving a job; counting its crashes
    retry_policy   backoff, and the limit on attempts
    job            what applications do with a claimed job
    worker         calling a handler for each job, in the background
    blocking       the classes for `Client`
"""
