"""A function that runs on a schedule, on one of several replicas.

    async with AsyncScheduledTask(kv, "jobs/invoices", send_invoices, cron="0 2 * * *"):
        await serve()

The key `NAME` records the last run. Each replica sleeps until the next one is due, and then tries
the lock `NAME/.running`. Its holder claims the run in the record, calls the function, and records
the outcome. The others wait until the lock is free. If the record then still has a claim, its
replica has died.

    schedule     when runs are due
    record       the record's format, and reading and writing it
    planner      what a record and the time call for, without I/O
    task         the loop that follows the plan, and calls the function
    blocking     the classes for `Client`
    entry_list   which tasks an application has, for the Celery scheduler
"""
