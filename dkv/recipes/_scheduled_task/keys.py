"""The keys of a task below `NAME/`. The key `NAME` itself is its record."""

RUN_LOCK = b".running"
START_LOCK = b".starting"
# Operators write only in this folder, so that one watch and one condition cover all their keys.
CONTROLS = b".control/"
# A number follows, with a fixed width. Only the last pause can be active.
PAUSES = CONTROLS + b"pause-"
# The id of the request's lease follows.
REQUESTS = CONTROLS + b"request-"
