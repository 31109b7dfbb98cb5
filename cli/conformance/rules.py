"""The numbered rules of docs/protocol.md. A rule keeps its number for ever.

C: what a client must do; S: what a node must do. A client that breaks a rule of `ADVISED` is slow,
but not wrong. The numbers that are missing are those of rules that are gone; they are not reused.
"""

CLIENT: dict[str, str] = {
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
    # security
    "C30": "After `certificate_needed`: present again, then send the same again.",
    "C31": "A certificate that is refused is a definite end, not asked for again without a pause.",
    "C32": "A server key counts only if the authority of the trust file signed it, as a server's.",
    "C33": "A certificate or an authority whose time is over does not count.",
    "C34": "After a failed handshake: a new socket, with the trust file's other key.",
    "C35": "After something that was no node of dkv: a new socket to the same address.",
    "C36": "Error texts distinguish a dead server from one that proves another key.",
    "C37": "A key file that others can read is refused.",
    # nodes
    "C40": "A dead endpoint beside a living one does no harm.",
    "C41": "If a node is silent for about 1.5 s, another is asked, within the deadline.",
    "C42": "If a connection is lost, the request continues at another node.",
    "C43": "Writes go to the leader that `members` or an error names (advice).",
    "C44": "Nodes that `members` names are found (advice).",
    # refusals and retries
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
    # the end
    "C80": "A program ends within 2 s, also if nobody takes what it sent.",
    "C81": "A session is closed when its owner ends (advice).",
}

SERVER: dict[str, str] = {
    "S2": "An id from 0 to 2^63-1 comes back as it was.",
    "S3": "What is no message gets no answer, and the connection goes on.",
    "S5": "An operation or an argument that is not known is `unsupported`, definitely.",
    "S6": "An argument that is missing or of another type is `bad_request`; nil is left out.",
    "S7": "An argument at its limit is taken; beyond: bytes are `too_large`, an int `bad_request`.",
    "S8": "A result has the form that the table of operations says.",
    "S9": "An error has all its fields, and the `retry` of its code.",
    "S10": "Each operation of a message is answered exactly once, at its place.",
    "S11": "A message that is bad as a whole gets one error without `place`; nothing is done.",
    "S13": "What is refused changes nothing.",
    "S14": "A message repeated in its session gets the first answer, and is not executed again.",
    "S15": "Other operations under a sequence that is taken, also in part, are `sequence_reused`.",
    "S16": "A sequence below `lowest` is `stale`, one too far beyond it `sequence_window`.",
    "S17": "A session that is closed, or never was, is `session_lost`.",
    "S18": "`expected`: done at that revision, else `condition_failed` with `key_revision`.",
    "S19": "A list is in order and within its range; its pages show one moment.",
    "S20": "A token is valid only for its own range.",
    "S21": "The reply to a serializable read has `lag_ms` after the results.",
    "S23": "A guest is answered `certificate_needed`, whatever it sends, and may present then.",
    "S24": "A certificate of another key is `certificate_refused`.",
    "S25": "Numbered writes are executed in order; one that is refused does not stop the others.",
    "S26": "If the certificate does not allow one of some numbered writes, all are `denied`.",
    # transactions; all rules from here on need feature level 2
    "S30": "`then` is executed if all compares hold; an absent key has zeros and no value.",
    "S31": "Changes share one revision. Reads see the changes before them, compares see none.",
    "S32": "A transaction with a refused operation or a conflict changes nothing; `at` says where.",
    "S33": "A body that is unsound or beyond a limit is refused, and so is a write in `read`.",
    "S34": "A transaction with reads is alone in its message; a repetition reads the same.",
    "S35": "`add` sums signed integers, `copy` moves a prefix, `stamp` appends the revision.",
    # leases
    "S40": "`revoke` deletes a lease's keys. Then `renew` returns 0, and puts are `no_such_lease`.",
    "S41": "A put replaces the key's lease and value, except with `keep_lease` or `keep_value`.",
    "S42": "A lease expires, not before its TTL. Its keys are deleted in one revision, in order.",
    # watches and history
    "S50": "A watch tells each change of its range once and in order, also inside a revision.",
    "S51": "A watch of the present tells no earlier write; a poll waits until the next one.",
    "S52": "`through` advances without events, and is never below `revision` - 1.",
    "S53": "`only` leaves out other events; `previous` adds the version that was replaced.",
    "S54": "A watch of compacted history is `compacted`, and `first` is where one can begin.",
    "S55": "`history` has all versions, the newest first; `get` reads each by its revision.",
    "S56": "`withdraw` ends a poll of its own connection, which then gets no answer.",
}

ADVISED = frozenset(("C43", "C44", "C71", "C81"))
OF_MESSAGES = ("C1", "C2", "C3", "C4", "C5", "C6", "C7")  # each message is checked against these
