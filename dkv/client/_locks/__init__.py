"""Distributed locks and leader elections.

permit         the rules of ownership, which semaphores and read-write locks share
lock           the asynchronous lock and election
lock_permit    one contender, from joining the queue until its release
lease          the lease behind a contender's key
queue          reading a lock's queue
contenders     which keys are in that queue
guard          which functions `hold` and `lead` may decorate
misuse         advice for users of other locks
blocking       the synchronous counterparts of all public classes
"""
