"""The rules for clients, each marked as needed for safety or as advice.

docs/protocol.md explains each rule, and `make regenerate` copies this list to README.md.

Rule ids are permanent, and the id of a removed rule is never reused.
"""

from typing import NamedTuple


class Rule(NamedTuple):
    """A rule for client libraries.

    Attributes:
        description: What the client must or should do.
        is_advice: Whether a client that skips the rule is only slower, less available or less
            convenient, and can still pass the cases of all safety rules. If in doubt, it is false.
    """

    description: str
    is_advice: bool

    @property
    def level(self) -> str:
        """The rule's mark in reports and in the documentation."""
        return "advice" if self.is_advice else "safety"


def _safety(description: str) -> Rule:
    return Rule(description, is_advice=False)


def _advice(description: str) -> Rule:
    return Rule(description, is_advice=True)


RULES: dict[str, Rule] = {
    # messages: checked in every test case
    "C1": _safety(
        "Each message must be a single ZeroMQ frame that contains the msgpack array `[3, id, "
        "session, first_sequence, lowest_sequence, ttl_ms, operations]`."
    ),
    "C2": _safety(
        "A message id must not be reused on a connection, except in authentication "
        "(`authenticate`) requests."
    ),
    "C3": _safety(
        "Every field and argument must have the specified type and stay within its limit."
    ),
    "C4": _safety(
        "The first message on a connection must contain only an authentication (`authenticate`) "
        "request, and must be smaller than 16 KiB."
    ),
    "C5": _safety("A sequence number must never be reused for a different operation."),
    "C6": _safety(
        "A message's `lowest_sequence` field must be between 1 and the sequence number of its "
        "first write. All its sequence numbers must be below `lowest_sequence` + 1,024."
    ),
    "C7": _safety(
        "A batch of writes in a session must be retried unchanged, never split or merged."
    ),
    # replies
    "C10": _safety("The client must preserve binary data and integers up to 2^63-1 exactly."),
    "C11": _safety(
        "The client must send each page token back unchanged until it receives an empty one."
    ),
    "C12": _safety("The client must accept replies of several megabytes."),
    "C13": _safety(
        "The client must ignore unknown map keys and extra trailing elements in replies."
    ),
    "C14": _safety(
        "Unknown error codes must be handled according to the `applied` and `retry` fields."
    ),
    "C15": _safety(
        "The client must discard malformed replies and those with an unknown id or version."
    ),
    "C17": _safety("A duplicate or late reply must never be matched to a different request."),
    "C18": _safety(
        "The client must accept partial replies in any order, and match them by message id and "
        "operation index."
    ),
    "C20": _safety(
        "An error without an operation index (the `op_index` field) applies to every operation in "
        "the message."
    ),
    "C21": _safety(
        "The client must wait at least one second for a reply before retrying, unless the node has "
        "been replaced as the leader."
    ),
    "C22": _safety("The client must accept frames that contain replies to several messages."),
    "C23": _safety(
        "An error with an operation index (the `op_index` field) applies only to that operation."
    ),
    "C24": _safety("A `denied` error for one operation must not affect other operations."),
    # security
    "C30": _safety(
        "After a `certificate_required` error, the client must authenticate again and retry."
    ),
    "C31": _safety(
        "If authentication fails on every reachable node, the client must fail its pending calls "
        "and wait before authenticating again."
    ),
    "C32": _safety(
        "The client must send requests only to a node that has presented a certificate for its "
        "server key, signed by a CA in the trust file. It must reject certificates of an unknown "
        "version."
    ),
    "C33": _safety(
        "The client must not trust an expired certificate or CA, but must ignore the dates of the "
        "server certificates in its trust file."
    ),
    "C34": _safety(
        "After a failed handshake, the client must reconnect with the next trusted server key."
    ),
    "C35": _safety(
        "If an endpoint does not speak the dkv protocol, the client must retry on a new socket."
    ),
    "C36": _advice(
        "Error messages should distinguish an unreachable server from a failed handshake, and name "
        "both causes of a handshake that was cut off: a proxy without a backend, and an untrusted "
        "server key."
    ),
    "C37": _safety("The client must reject a key file or bundle that other users can read."),
    "C38": _safety(
        "The client must send only the certificate from its bundle, never the secret key."
    ),
    "C39": _safety(
        "The client must use the endpoints in its bundle unless the caller overrides them."
    ),
    # nodes
    "C40": _safety(
        "Requests must succeed even if some of the configured endpoints are unreachable."
    ),
    "C41": _safety(
        "If a node does not respond within about 1.5s, the client must try another node."
    ),
    "C42": _safety("If a connection is lost, the client must retry the request on another node."),
    "C43": _advice("The client should send writes directly to the leader."),
    "C44": _advice("The client should discover other nodes from the member list."),
    "C45": _advice(
        "While the leader is silent, the client should ask another node who leads, and retry as "
        "soon as a new leader is reported."
    ),
    "C46": _safety(
        "A progress notice must restart the timeout of the attempt that it belongs to. It must not "
        "complete a call or extend its deadline."
    ),
    "C47": _advice("The client should extend an attempt's first timeout by 1s per MiB in flight."),
    # errors and retries
    "C50": _safety("The client must not retry after an error with `retry: never`."),
    "C51": _safety(
        "After an error with `retry: later`, the client must back off exponentially, up to about "
        "500ms."
    ),
    "C52": _advice("Retry delays should include random jitter."),
    "C53": _advice(
        "After an error with `retry: same`, the client should retry the request promptly."
    ),
    "C54": _advice(
        "After an error with `retry: other`, the client should retry the request on another node."
    ),
    "C55": _safety("The client must retry a read that receives no reply."),
    "C56": _safety(
        "A call must return by its deadline. A message's `ttl_ms` field must be set to the longest "
        "remaining timeout of the calls in that message."
    ),
    "C57": _safety(
        "A call must be reported as rejected if every attempt failed with `applied: no`."
    ),
    # writes
    "C60": _safety(
        "A write in a session must be retried if its reply is lost, and be applied only once."
    ),
    "C61": _safety(
        "A sessionless write that receives no reply must be reported as uncertain, not retried."
    ),
    "C62": _advice(
        "A sessionless write should be retried after a retryable error with `applied: no`."
    ),
    "C63": _safety(
        "If one attempt at a write receives no reply, the outcome must be reported as uncertain, "
        "even if the retries are rejected."
    ),
    "C64": _safety("An error with `applied: unknown` must be treated like a lost reply."),
    "C65": _safety(
        "If a node returns an error for an individual write in a session, the client must treat "
        "that error as final, even if earlier attempts received no reply."
    ),
    "C66": _safety(
        "A write must be reported as uncertain if its reply is lost and its retry fails with "
        "`session_lost` or `stale_sequence`."
    ),
    "C67": _safety(
        "A write that may have been applied must never be retried in a different session."
    ),
    "C68": _advice(
        "After a `session_lost` error, the client should open a new session for the next write."
    ),
    "C70": _safety(
        "The `lowest_sequence` field must never exceed the sequence number of a write that is "
        "still waiting for a reply."
    ),
    "C71": _safety(
        "The client must increase the `lowest_sequence` field as writes complete, so that nodes "
        "can discard cached replies."
    ),
    "C72": _advice("An idle session should be kept alive, or replaced before its next use."),
    "C73": _safety("An error with `applied: yes` must not be reported as a rejection."),
    "C74": _safety(
        "A write reported as rejected must never be resent, even if its batch is retried."
    ),
    # shutdown
    "C80": _advice("The client should shut down within 2s, even if the cluster is unreachable."),
    "C81": _advice("The client should close its session when it shuts down."),
    # transactions
    "C90": _safety(
        "A transaction must be applied only once, and return the results of the branch that ran."
    ),
    # leases
    "C100": _safety(
        "The client must renew leases in time, switching nodes if one does not respond."
    ),
    "C101": _safety(
        "A lease must be treated as lost once 90% of its TTL has passed since the last successful "
        "grant or renewal was sent."
    ),
    "C102": _safety(
        "If a lease renewal returns a TTL of 0, the client must report the lease as lost and stop "
        "renewing it."
    ),
    "C103": _safety(
        "When the application releases a lease, the client must revoke it before exiting."
    ),
    # watches
    "C110": _safety("After a failover, a watch must resume without missing or repeating events."),
    "C111": _safety("A watch must report an error if its next events have been compacted."),
    # locks
    "C120": _safety(
        "Only the first client in a lock's queue may hold the lock. The fencing token must be the "
        "create revision of that client's lock key."
    ),
    "C121": _safety(
        "A client that is waiting for a lock must check the queue again when the client ahead of "
        "it leaves."
    ),
    "C122": _safety("A client that loses its place in a lock queue must rejoin with a new lease."),
    "C123": _safety(
        "A transaction guarded by a lock must compare the lock key's `create_revision`, `lease` "
        "and `version` fields."
    ),
    "C124": _safety(
        "The client must delete its lock key when it releases the lock, and when an attempt to "
        "acquire the lock times out or has an unknown outcome."
    ),
    "C125": _safety(
        "A lock must be reported as lost when its lease is lost or its key is no longer first in "
        "the queue."
    ),
    # credentials
    "C130": _safety(
        "The client must reload changed credentials after an authentication or handshake error."
    ),
    "C131": _safety(
        "If a credentials file goes missing or becomes invalid, the client must keep using the "
        "last valid credentials."
    ),
    "C132": _advice("The client should accept the contents of a bundle in place of its path."),
    "C133": _safety("Error messages must never contain a secret key or a password."),
    "C134": _safety(
        "An active client must load changed credentials within about 5s, without any error."
    ),
    "C135": _safety(
        "The client must connect without encryption only if it is told to and has no credentials. "
        "It must reject missing, empty or incomplete credentials."
    ),
}

# Every message of every test case is checked against these rules.
WIRE_RULES = ("C1", "C2", "C3", "C4", "C5", "C6", "C7")
