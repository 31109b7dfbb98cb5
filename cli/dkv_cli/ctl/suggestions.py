"""What users of etcdctl, consul and redis-cli type, and what `dkvctl` calls it.

A foreign spelling never runs: its arguments and its output differ in details, and a guess could
delete keys. It is refused like any wrong usage, and the error names the right command.
"""

from collections.abc import Sequence
from itertools import takewhile

import click

from dkv.formatting.text import join_sentences

# A command, with words that follow it anywhere; or an option of any command.
EQUIVALENTS = {
    spelling: ours
    for spellings, ours in (
        # keys
        ("kv get", "dkvctl get KEY"),
        ("kv put", "dkvctl put KEY VALUE"),
        ("ls, keys, scan, get --prefix, get --recursive, kv get -recurse", "dkvctl list PREFIX"),
        ("list --prefix", "dkvctl list PREFIX"),
        ("get --keys-only, kv get -keys", "dkvctl list PREFIX --keys-only"),
        ("get --count-only, dbsize", "dkvctl list --count-only"),
        ("get --from-key", "dkvctl list --from KEY"),
        ("get --print-value-only", "dkvctl get KEY -o raw"),
        ("tree", "dkvctl list --tree"),
        ("del, rm, kv delete", "dkvctl delete KEY"),
        ("del --prefix, rm -r, kv delete -recurse", "dkvctl delete PREFIX --prefix"),
        ("setnx", "dkvctl put KEY VALUE --if-absent"),
        ("setex", "dkvctl put KEY VALUE --ttl TIME"),
        ("put --ignore-lease", "dkvctl put KEY VALUE --keep-lease"),
        ("incr, incrby, decr, decrby", "dkvctl add KEY NUMBER"),
        ("cp", "dkvctl copy PREFIX TO"),
        ("mv", "dkvctl move PREFIX TO"),
        ("kv export", "dkvctl export FILE"),
        ("kv import", "dkvctl import FILE"),
        ("watch --prev-kv", "dkvctl watch KEY --previous"),
        ("monitor", "dkvctl tail"),
        ("lease timetolive", "dkvctl lease show ID"),
        ("elect --listen", "dkvctl elect ELECTION --observe"),
        # the cluster
        ("member-list, members", "dkvctl member list"),
        ("member-join, member-add, member join, join", "dkvctl member add NAME"),
        ("member-leave, member-remove, member leave", "dkvctl member remove NAME"),
        ("leave, force-leave", "dkvctl member remove NAME"),
        ("move-leader", "dkvctl leader transfer NAME"),
        ("endpoint health, alarm, ping", "dkvctl health"),
        ("endpoint, endpoint status, info", "dkvctl status"),
        ("endpoint hashkv", "dkvctl check hash"),
        ("check perf", "dkvctl bench --help"),
        ("compaction", "dkvctl compact REVISION"),
        ("snapshot status", "dkvctl snapshot inspect FILE"),
        ("snapshot restore", "dkv restore --help"),
        ("user, role, auth, acl", "dkvctl access --help"),
        # the program
        ("help", "dkvctl --help"),
        ("version", "dkvctl --version"),
        ("--endpoints", "--endpoint HOST:PORT"),
        ("--rev", "--revision N"),
        ("--write-out, -w", "--output json"),
        ("--consistency", "--read-level serializable"),
        ("--command-timeout, --dial-timeout", "--timeout TIME"),
    )
    for spelling in spellings.split(", ")
}


def add_suggestion(error: click.UsageError, typed: Sequence[str]) -> click.UsageError:
    """The error, with dkv's spelling added if the typed words have a foreign one."""
    spelling = _spelling_in(typed)
    if not spelling:
        return error
    advice = f"Instead of `{spelling}`, use: {EQUIVALENTS[spelling]}"
    return click.UsageError(join_sentences(error.message, advice), error.ctx)


def _spelling_in(typed: Sequence[str]) -> str:
    """The foreign spelling that has most of the typed words, and the earliest; empty for none."""
    words = [word.partition("=")[0] for word in takewhile(lambda word: word != "--", typed)]
    found = {
        spelling: (len(parts), -sum(map(words.index, parts)))
        for spelling in EQUIVALENTS
        if set(parts := spelling.split()) <= set(words)
        and (spelling.startswith("-") or parts[0] == words[0])
    }
    return max(found, key=found.__getitem__, default="")
