"""The rules for clients, as `dkvctl conformance` prints them. docs/protocol.md explains each.

Rule ids are permanent, and the id of a removed rule is never reused.

The descriptions quote names from the wire protocol. `present` is the operation that authenticates a
connection. `first` is the sequence number of a message's first write, and `lowest` the lowest that
the client may still retry. `place` is an operation's index in its message.
"""

RULES: dict[str, str] = {
    # messages: checked in every test case
    "C1": "A message is one frame: `[2, id, session, first, lowest, ttl_ms, operations]`.",
    "C2": "An id is used only once per connection, except for `present`.",
    "C3": "Every field and every argument has its type and keeps its limit.",
    "C4": "The first message of each connection is `present`, alone and below 16 KiB.",
    "C5": "A sequence number belongs to one operation for ever.",
    "C6": "`lowest` is 1 to `first`, and `first` + count - `lowest` at most 1,024.",
    "C7": "A message of a session is repeated whole: not split, joined or overlapped.",
    # replies
    "C10": "Bytes go and come unchanged, and ints up to 2^63-1 exactly.",
    "C11": "Tokens of a list go back as they came, until one is empty.",
    "C12": "A reply of several megabytes is taken.",
    "C13": "Elements at the end of replies and results, and keys of maps, may be unknown.",
    "C14": "A code that is not known is treated by its `applied` and `retry`.",
    "C15": "What is no reply to an open message is dropped: garbage, strange ids, other versions.",
    "C17": "A reply that comes twice is taken once, a late one never for another message.",
    "C18": "A message may be answered in pieces, in any order: `id` and `place` tell which.",
    "C20": "An error without `place` is that of every operation of the message.",
    "C21": "A reply may take a second: it is waited for, and nothing is sent again meanwhile.",
    "C22": "A frame may have several replies, to any messages.",
    "C23": "An error with a `place` is that of one operation; the others have their results.",
    "C24": "`denied` ends only the call that it names; the client goes on with the others.",
    # security
    "C30": "After `certificate_needed`: present again, then send the same again.",
    "C31": "A refusal of `present`, with any code, is definite; a pause follows before the next.",
    "C32": "A server key counts only if the authority of the trust file signed it, as a server's.",
    "C33": "A certificate or an authority whose time is over does not count.",
    "C34": "After a failed handshake: a new socket, with the trust file's other key.",
    "C35": "After something that was no node of dkv: a new socket to the same address.",
    "C36": "Error texts distinguish a dead server from one that proves another key.",
    "C37": "A key file or a bundle that others can read is refused.",
    "C38": "Of a bundle only the client's certificate is presented, never its key.",
    "C39": "The endpoints of a bundle are used, unless the caller names others.",
    # nodes
    "C40": "A dead endpoint beside a living one does no harm.",
    "C41": "If a node is silent for about 1.5 s, another is asked, within the deadline.",
    "C42": "If a connection is lost, the request continues at another node.",
    "C43": "Writes go to the leader that `members` or an error names (advice).",
    "C44": "Nodes that `members` names are found (advice).",
    # errors and retries
    "C50": "`retry: never` ends a call; nothing of it is sent again.",
    "C51": "`retry: later` is followed by pauses that grow, up to about 500 ms.",
    "C52": "Pauses are random: two calls do not wait equally long.",
    "C53": "`retry: same` is followed soon by the same request.",
    "C54": "`retry: other` is followed by the same request at another node.",
    "C55": "A read without an answer is sent again.",
    "C56": "A call ends at its deadline. `ttl_ms` is what is left of the message's longest.",
    "C57": "A call is definitely refused if every attempt was, with `applied: no`.",
    # writes
    "C60": "A write in a session is sent again after silence, and done once.",
    "C61": "A write without a session is not sent again after silence; its outcome is unknown.",
    "C62": "A write without a session is sent again after `applied: no` that allows it.",
    "C63": "One attempt without an answer makes the outcome unknown, whatever later ones say.",
    "C64": "An answer `applied: unknown` is an attempt without an answer.",
    "C65": "An error with a `place` settles all attempts of a numbered write; it is definite.",
    "C66": "`session_lost` or `stale` on a retry is an unknown outcome.",
    "C67": "No write is sent under a second session after it may have arrived in the first.",
    "C68": "After `session_lost` the next write has a new session.",
    "C70": "`lowest` never passes a sequence without an answer.",
    "C71": "`lowest` follows the answers: with none missing it is `first` itself (advice).",
    "C72": "A session that has idled is kept alive, or replaced before it is used again.",
    "C73": "An error with `applied: yes` is no refusal: it was done.",
    "C74": "What has ended as rejected is never sent again, also not for others of its message.",
    # shutdown
    "C80": "A program ends within 2 s, also if nobody takes what it sent.",
    "C81": "A session is closed when its owner ends (advice).",
    # transactions
    "C90": "A transaction is done once, also if it is sent again; its outcome is its branch's.",
    # leases
    "C100": "A lease is renewed in time, through another node if one is silent.",
    "C101": "A lease is lost 90% of its TTL after its last confirmed grant or renewal was sent.",
    "C102": "A lease is lost when `renew` returns 0, and is not renewed again.",
    "C103": "A lease that is given up is revoked before the program ends.",
    # watches
    "C110": "A watch goes on from its cursor, also at another node: no gap, no event twice.",
    "C111": "A watch whose next changes are compacted says so; it does not skip them.",
    # locks
    "C120": "A lock is held only if no older contender exists; its token is its key's `created`.",
    "C121": "When the contender before it has gone, a waiter lists the queue again.",
    "C122": "A waiter whose key has left the queue begins again with a new lease.",
    "C123": "A lock guards a transaction with the whole fence: `created`, `lease` and `version`.",
    "C124": "No key stays in the queue after a release, a timeout or an unknown outcome.",
    "C125": "A lock is not held after its lease is lost, or its key is no longer the first.",
    # credentials
    "C130": "After a refusal or a failed handshake, changed credentials are loaded and used.",
    "C131": "While a credential file is missing or invalid, the last valid credentials are used.",
    "C132": "A bundle can be given as text instead of a path.",
    "C133": "No error message contains a secret key or a password.",
}

# A client that violates one of these recommendations is inefficient, but still correct.
ADVISORY_RULES = frozenset(("C43", "C44", "C71", "C81"))
# Every message of every test case is checked against these rules.
WIRE_RULES = ("C1", "C2", "C3", "C4", "C5", "C6", "C7")
