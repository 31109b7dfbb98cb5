"""The operator's side of a queue: looking at its jobs, and changing them.

methods   the methods of `AsyncWorkQueue`; blocking, for `WorkQueue`, is generated from it
view      reading a queue as of one revision
status    counting its jobs
listing   listing them
lookup    reading one by its id
locate    finding the positions of jobs that have moved
job_info  describing a job
failures  the latest errors of failing jobs, for the dashboard
search    finding the queues below a prefix
check     judging a status, for monitoring
pause     pausing and resuming
cancel    removing jobs by their ids
triage    retrying and deleting dead letters
append    the operation that adds an existing job
bulk      batches of changes, and their report
"""
