"""The keys of a task below `NAME/`. The key `NAME` itself is its record."""

RUN_LOCK = b".running"
START_LOCK = b".starting"
# Operators write only in this folder, so that one listing covers all their keys.
CONTROLS = b".control/"
# Each pause and request also writes this empty key, on which claims depend. A condition on the
# whole folder would keep a claim from sharing its message with other writes.
CONTROL_MARKER = CONTROLS + b"changed"
# A number follows, with a fixed width. Only the last pause can be active.
PAUSES = CONTROLS + b"pause-"
# The id of the request's lease follows.
REQUESTS = CONTROLS + b"request-"
