"""Records what commands and recipes store: credentials, queues, schedules and locks.

    python -P -m tests.support.compatibility.user_files DIRECTORY [PART...]

`PYTHONPATH` must have the repository's root. A part uses only the commands and the public API, so
an earlier release, without its `tests`, can come first in that path. The exceptions are `beat` and
`django_tasks`, which do without their frameworks.
"""
