"""The rules for clients, as `dkvctl conformance` prints them. docs/protocol.md explains each.

Rule ids are permanent, and the id of a removed rule is never reused.

The descriptions quote names from the wire protocol. `first_sequence` is the sequence number of a
message's first write, and `lowest_sequence` the lowest that the client may still retry. `op_index`
is an operation's index in its message.
"""

RULES: dict[str, str] = {
    # messages: checked in every test case
    "C1": (
        "Each message must be a single ZeroMQ frame that contains the msgpack array "
        "`[3, id, session, first_sequence, lowest_sequence, ttl_ms, operations]`."
    ),
    "C2": (
        "A message id must not be reused on a connection, except in authentication "
        "(`authenticate`) requests."
    ),
    "C3": "Every field and argument must have the specified type and stay within its limit.",
    "C4": (
        "The first message on a connection must contain only an authentication "
        "(`authenticate`) request, and must be smaller than 16 KiB."
    ),
    "C5": "A sequence number must never be reused for a different operation.",
    "C6": (
        "A message's `lowest_sequence` field must be between 1 and the sequence number of its "
        "first write. All its sequence numbers must be below `lowest_sequence` + 1,024."
    ),
    "C7": "A batch of writes in a session must be retried unchanged, never split or merged.",
    # replies
    "C10": "The client must preserve binary data and integers up to 2^63-1 exactly.",
    "C11": "The client must send each page token back unchanged until it receives an empty one.",
    "C12": "The client must accept replies of several megabytes.",
    "C13": "The client must ignore unknown map keys and extra trailing elements in replies.",
    "C14": "Unknown error codes must be handled according to the `applied` and `retry` fields.",
    "C15": "The client must discard malformed replies and those with an unknown id or version.",
    "C17": "A duplicate or late reply must never be matched to a different request.",
    "C18": (
        "The client must accept partial replies in any order, and match them by message "
        "id and operation index."
    ),
    "C20": (
        "An error without an operation index (the `op_index` field) applies to every "
        "operation in the message."
    ),
    "C21": (
        "The client must wait at least one second for a reply before retrying, unless the "
        "node has been replaced as the leader."
    ),
    "C22": "The client must accept frames that contain replies to several messages.",
    "C23": "An error with an operation index (the `op_index` field) applies only "
    "to that operation.",
    "C24": "A `denied` error for one operation must not affect other operations.",
    # security
    "C30": "After a `certificate_required` error, the client must authenticate again and retry.",
    "C31": (
        "If authentication fails on every reachable node, the client must fail its pending "
        "calls and wait before authenticating again."
    ),
    "C32": (
        "The client must send requests only to a node that has presented a certificate for its "
        "server key, signed by a CA in the trust file."
    ),
    "C33": (
        "The client must not trust an expired certificate or CA, but must ignore the dates of "
        "the server certificates in its trust file."
    ),
    "C34": "After a failed handshake, the client must reconnect with the next trusted server key.",
    "C35": "If an endpoint does not speak the dkv protocol, the client must retry on a new socket.",
    "C36": "Error messages must distinguish an unreachable server from an untrusted server key.",
    "C37": "The client must reject a key file or bundle that other users can read.",
    "C38": "The client must send only the certificate from its bundle, never the secret key.",
    "C39": "The client must use the endpoints in its bundle unless the caller overrides them.",
    # nodes
    "C40": "Requests must succeed even if some of the configured endpoints are unreachable.",
    "C41": "If a node does not respond within about 1.5s, the client must try another node.",
    "C42": "If a connection is lost, the client must retry the request on another node.",
    "C43": "The client should send writes directly to the leader (recommended).",
    "C44": "The client should discover other nodes from the member list (recommended).",
    "C45": (
        "While the leader is silent, the client should ask another node who leads, and "
        "retry as soon as a new leader is reported (recommended)."
    ),
    "C46": (
        "A progress notice must restart the timeout of the attempt that it belongs to. It must "
        "not complete a call or extend its deadline."
    ),
    "C47": (
        "The client should extend an attempt's first timeout by 1s per MiB in flight (recommended)."
    ),
    # errors and retries
    "C50": "The client must not retry after an error with `retry: never`.",
    "C51": (
        "After an error with `retry: later`, the client must back off exponentially, up "
        "to about 500ms."
    ),
    "C52": "Retry delays must include random jitter.",
    "C53": "After an error with `retry: same`, the client must retry the request promptly.",
    "C54": "After an error with `retry: other`, the client must retry the request on another node.",
    "C55": "The client must retry a read that receives no reply.",
    "C56": (
        "A call must return by its deadline. A message's `ttl_ms` field must be set to "
        "the longest remaining timeout of the calls in that message."
    ),
    "C57": "A call must be reported as rejected if every attempt failed with `applied: no`.",
    # writes
    "C60": "A write in a session must be retried if its reply is lost, and be applied only once.",
    "C61": "A sessionless write that receives no reply must be reported as uncertain, not retried.",
    "C62": "A sessionless write must be retried after a retryable error with `applied: no`.",
    "C63": (
        "If one attempt at a write receives no reply, the outcome must be reported as "
        "uncertain, even if the retries are rejected."
    ),
    "C64": "An error with `applied: unknown` must be treated like a lost reply.",
    "C65": (
        "If a node returns an error for an individual write in a session, the client "
        "must treat that error as final, even if earlier attempts received no reply."
    ),
    "C66": (
        "A write must be reported as uncertain if its reply is lost and its retry "
        "fails with `session_lost` or `stale_sequence`."
    ),
    "C67": "A write that may have been applied must never be retried in a different session.",
    "C68": "After a `session_lost` error, the client must open a new session for the next write.",
    "C70": (
        "The `lowest_sequence` field must never exceed the sequence number of a write that is "
        "still waiting for a reply."
    ),
    "C71": (
        "The client should increase the `lowest_sequence` field as writes complete, so that "
        "nodes can discard cached replies (recommended)."
    ),
    "C72": "An idle session must be kept alive, or replaced before its next use.",
    "C73": "An error with `applied: yes` must not be reported as a rejection.",
    "C74": "A write reported as rejected must never be resent, even if its batch is retried.",
    # shutdown
    "C80": "The client must shut down within 2s, even if the cluster is unreachable.",
    "C81": "The client should close its session when it shuts down (recommended).",
    # transactions
    "C90": (
        "A transaction must be applied only once, and return the results of the branch that ran."
    ),
    # leases
    "C100": "The client must renew leases in time, switching nodes if one does not respond.",
    "C101": (
        "A lease must be treated as lost once 90% of its TTL has passed since the "
        "last successful grant or renewal was sent."
    ),
    "C102": (
        "If a lease renewal returns a TTL of 0, the client must report the lease as "
        "lost and stop renewing it."
    ),
    "C103": "When the application releases a lease, the client must revoke it before exiting.",
    # watches
    "C110": "After a failover, a watch must resume without missing or repeating events.",
    "C111": "A watch must report an error if its next events have been compacted.",
    # locks
    "C120": (
        "Only the first client in a lock's queue may hold the lock. The fencing token "
        "must be the create revision of that client's lock key."
    ),
    "C121": (
        "A client that is waiting for a lock must check the queue again when the client "
        "ahead of it leaves."
    ),
    "C122": "A client that loses its place in a lock queue must rejoin with a new lease.",
    "C123": (
        "A transaction guarded by a lock must compare the lock key's "
        "`create_revision`, `lease` and `version` fields."
    ),
    "C124": (
        "The client must delete its lock key when it releases the lock, and when an "
        "attempt to acquire the lock times out or has an unknown outcome."
    ),
    "C125": (
        "A lock must be reported as lost when its lease is lost or its "
        "key is no longer first in the queue."
    ),
    # credentials
    "C130": (
        "The client must reload changed credentials after an authentication or handshake error."
    ),
    "C131": (
        "If a credentials file goes missing or becomes invalid, the client must keep "
        "using the last valid credentials."
    ),
    "C132": "The client must accept the contents of a bundle in place of its path.",
    "C133": "Error messages must never contain a secret key or a password.",
    "C134": "An active client must load changed credentials within about 5s, without any error.",
}

# A client that violates one of these recommendations is inefficient, but still correct.
ADVISORY_RULES = frozenset(("C43", "C44", "C45", "C47", "C71", "C81"))
# Every message of every test case is checked against these rules.
WIRE_RULES = ("C1", "C2", "C3", "C4", "C5", "C6", "C7")
