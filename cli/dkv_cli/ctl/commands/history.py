"""`dkvctl history`, `diff` and `revert`: look at earlier values of keys, and put them back."""

import time
from collections.abc import Iterable
from itertools import islice

import click

from dkv.client import Client, ConditionFailed, Denied, Item, Rejected
from dkv.client.results import Difference
from dkv.formatting.items import event_to_json, format_event_value, item_to_json
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import escape, format_count, format_lease_id, join_sentences
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result, print_rows
from dkv_cli.parameter_types import BYTES, COUNT, KEY, REVISION
from dkv_cli.prompts import confirm


# -- history -------------------------------------------------------------------------------------
@click.command(cls=CtlCommand)
@click.argument("key", type=KEY)
@click.option("--limit", type=COUNT, metavar="N", help="Print only the newest N changes.")
@click.pass_obj
def history(global_options: GlobalOptions, key: bytes, limit: int | None) -> None:
    """Print the puts and deletes of KEY, the newest first, as far as they are not compacted."""
    with global_options.client() as kv:
        records = [event_to_json(event) for event in islice(kv.history(key), limit)]
    if not records:
        raise CommandError(
            f"{escape(key)}: there is no such key, and no history of it", Exit.NOT_FOUND
        )
    print_rows(
        global_options.output_format, records, ("revision", "time", "author", "op", "value"), _cells
    )


def _cells(record: JsonObject) -> JsonObject:
    moment = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(record["wall"] // 1_000))
    return record | {"time": moment, "op": record["event"], "value": format_event_value(record)}


# -- diff ----------------------------------------------------------------------------------------
@click.command(cls=CtlCommand)
@click.argument("prefix", type=BYTES)
@click.argument("first", type=REVISION)
@click.argument("second", type=REVISION, required=False)
@click.pass_obj
def diff(global_options: GlobalOptions, prefix: bytes, first: int, second: int | None) -> None:
    """Print how the keys with PREFIX differ between the revisions FIRST and SECOND.

    Without SECOND, it compares with the present. + marks a new key, - a deleted one, ~ another
    value or lease. It exits with 0 whether or not keys differ.
    """
    with global_options.client() as kv:
        _print(global_options.output_format, kv.diff(prefix, first, second or 0))


def _print(form: str, pairs: Iterable[Difference]) -> None:
    if form in ("json", "jsonl"):
        print_rows(form, (_record(*pair) for pair in pairs), ())
    else:
        for pair in pairs:
            click.echo(_line(*pair))


def _record(old: Item | None, new: Item | None) -> JsonObject:
    key = next(item.key for item in (old, new) if item)
    return {"key": key, "old": old and item_to_json(old), "new": new and item_to_json(new)}


def _line(old: Item | None, new: Item | None) -> str:
    items = [item for item in (old, new) if item]
    revisions = " → ".join(str(item.key_revision) for item in items)
    values = " → ".join(
        escape(item.value or b"")
        + (f" (lease {format_lease_id(item.lease)})" if item.lease else "")
        for item in items
    )
    sign = "~" if old and new else "-" if old else "+"
    return f"{sign} {escape(items[0].key)}  {revisions}  {values}"


# -- revert --------------------------------------------------------------------------------------
@click.command(cls=CtlCommand)
@click.argument("key", type=BYTES)
@click.argument("revision", type=REVISION)
@click.option("--prefix", is_flag=True, help="Revert all keys that begin with KEY.")
@click.option("--dry-run", is_flag=True, help="Print what would change, and change nothing.")
@click.option("--yes", is_flag=True, help="With --prefix: delete newer keys without asking.")
@click.pass_obj
def revert(
    global_options: GlobalOptions, key: bytes, revision: int, prefix: bool, dry_run: bool, yes: bool
) -> None:
    """Make KEY what it was at REVISION, by a new put or delete.

    History stays, so another revert undoes it. With --prefix, keys that have or had a lease are
    left alone, and each step of up to 128 keys is atomic. Exits with 4 if a key changes meanwhile,
    or if the put would take KEY from its present lease.
    """
    if not key and not prefix:
        raise click.UsageError("KEY is empty: to revert all keys, add --prefix")
    with global_options.client() as kv:
        changes = (_plan_prefix if prefix else _plan_key)(kv, key, revision)
        if dry_run:
            _print(global_options.output_format, changes)
            print_note(f"{format_count(len(changes), 'key')} would change; nothing was changed")
        elif not changes:
            print_result(
                global_options.output_format,
                {"reverted": 0},
                f"nothing to revert since revision {revision}",
            )
        elif prefix:
            if not yes and (newer := sum(then is None for _now, then in changes)):
                question = f"Delete {format_count(newer, 'key')} that did not exist at {revision}?"
                confirm(question, "nothing was reverted")
            _revert_prefix(global_options.output_format, kv, key, revision)
        else:
            _revert_key(global_options.output_format, kv, key, revision, changes[0][1])


def _plan_key(kv: Client, key: bytes, revision: int) -> list[Difference]:
    """Return the key as it is and as it shall be, if these differ."""
    now = kv.get(key)
    then = kv.get(key, revision=revision)
    if not now and not then:
        message = f"there is no such key, now or at revision {revision}; for a prefix add --prefix"
        raise CommandError(f"{escape(key)}: {message}", Exit.NOT_FOUND)
    advice = f"read its value with `dkvctl get --revision {revision}`, and put that"
    if then and now and now.lease not in (0, then.lease):
        message = f"has the lease {format_lease_id(now.lease)}, which it did not have then"
        raise CommandError(
            f"{escape(key)} {message}: {advice}, with or without --keep-lease", Exit.UNMET
        )
    if then and then.lease and kv.lease_info(then.lease) is None:
        raise CommandError(f"{escape(key)} had a lease then, which has ended: {advice}", Exit.UNMET)
    is_same = now and then and (now.value, now.lease) == (then.value, then.lease)
    return [] if is_same else [(now, then)]


def _plan_prefix(kv: Client, prefix: bytes, revision: int) -> list[Difference]:
    pairs = [(now, then) for then, now in kv.diff(prefix, revision)]
    changes = [pair for pair in pairs if not any(item and item.lease for item in pair)]
    if leased := len(pairs) - len(changes):
        print_note(f"left alone: {format_count(leased, 'key')} with a lease")
    return changes


def _revert_key(form: str, kv: Client, key: bytes, revision: int, then: Item | None) -> None:
    try:
        at = kv.revert(key, revision).key_revision
    except ConditionFailed as error:
        raise CommandError(str(error), Exit.UNMET) from None
    message = f"{escape(key)}  revision {at}, {'' if then else 'absent '}as at {revision}"
    print_result(form, {"reverted": 1, "key": key, "key_revision": at}, message)


def _revert_prefix(form: str, kv: Client, prefix: bytes, revision: int) -> None:
    before = kv.page(prefix, limit=1, keys_only=True).revision
    try:
        count = kv.revert_prefix(prefix, revision)
    except Denied:
        raise
    except Rejected as error:  # it is only the last step that was certainly not done
        advice = "Some keys may be reverted already; --dry-run shows the rest."
        raise CommandError(join_sentences(str(error), advice), Exit.UNMET) from None
    message = f"{format_count(count, 'key')} as at {revision}; to undo this, revert to {before}"
    print_result(form, {"reverted": count, "undo_revision": before}, message)
