"""`dkvctl list`: print keys in order, page after page.

Owns: its arguments, the token that continues a list, and how each output format prints a list.
"""

import re
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Iterator
from typing import Any

import click

from dkv.client import Client, Page
from dkv.formatting.items import item_summary_to_json
from dkv.formatting.json_values import JsonObject, dump_json
from dkv.limits import DEFAULT_LIST_LIMIT
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.output import Table, print_note, print_result, write_raw
from dkv_cli.parameter_types import BYTES, REVISION


@click.command(name="list", cls=CtlCommand)
@click.argument("prefix", type=BYTES, required=False)
@click.option("--from", "start", type=BYTES, metavar="KEY", help="List keys from this one on.")
@click.option("--to", "end", type=BYTES, metavar="KEY", help="List keys before this one.")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="List at most N keys.")
@click.option(
    "--token", metavar="TOKEN", help="Continue a list that --limit ended; it printed the token."
)
@click.option(
    "--revision", type=REVISION, metavar="N", help="List the keys as they were at revision N."
)
@click.option("--tree", is_flag=True, help="Indent the keys as a tree, with / between its levels.")
@click.option("--keys-only", is_flag=True, help="Print no values.")
@click.option("--count-only", is_flag=True, help="Print only the number of keys.")
@click.pass_obj
def list_keys(
    global_options: GlobalOptions,
    /,
    prefix: bytes | None,
    tree: bool,
    count_only: bool,
    **options: Any,
) -> None:
    """List keys in order: all keys, those that begin with PREFIX, or a range.

    The list shows the data of one moment, even if the cluster is written to meanwhile. If --limit
    ends it, the token for --token is printed on stderr (with -o json: in the field `token`).
    """
    if prefix is not None and (options["start"] or options["end"]):
        raise click.UsageError("PREFIX excludes --from and --to")
    if options["end"] and options["end"] <= (options["start"] or b""):
        raise click.UsageError("--to must come after --from in the order of keys")
    if tree and count_only:
        raise click.UsageError("--tree excludes --count-only; `dkvctl df` counts keys by level")
    if tree and global_options.output_format != "table":
        raise click.UsageError(
            f"--tree excludes the output format {global_options.output_format}: use -o table"
        )
    area = {name: options[name] for name in ("start", "end", "revision")}
    if not (options["start"] or options["end"]):
        area["prefix"] = prefix or b""
    with global_options.client() as kv:
        if count_only:
            count = kv.count(**area)
            print_result(global_options.output_format, {"count": count}, str(count))
            return
        pages = _pages(kv, {**area, "keys_only": options["keys_only"]}, options)
        token = (_print_tree if tree else _PRINTERS[global_options.output_format])(
            pages, options["keys_only"]
        )
    if token and global_options.output_format != "json":
        print_note(f"there are more keys: continue with --token {token}")


def _pages(kv: Client, ask: dict[str, Any], options: dict[str, Any]) -> Iterator[Page]:
    """Ask for pages until the range or the limit ends."""
    left = options["limit"]
    token = _read_token(options["token"])
    while True:
        limit = DEFAULT_LIST_LIMIT if left is None else min(left, DEFAULT_LIST_LIMIT)
        page = kv.page(**ask, limit=limit, token=token)
        if ask["revision"] not in (None, page.revision):
            message = f"--token continues a list of revision {page.revision}"
            raise click.UsageError(f"{message}: leave out --token or --revision")
        yield page
        token = page.token
        if left is not None:
            left -= len(page.items)
        if not token or left == 0:
            return


def _read_token(text: str | None) -> bytes:
    try:
        return b64decode(text or "", altchars=b"-_", validate=True)
    except ValueError:
        raise click.UsageError("--token: this is not a token that `dkvctl list` printed") from None


def token_text(page: Page) -> str:
    return urlsafe_b64encode(page.token).decode()


def _table(keys_only: bool) -> Table:
    return Table(("key", "revision", *(() if keys_only else ("value",))))


def _print_table(pages: Iterator[Page], keys_only: bool) -> str:
    table = _table(keys_only)
    token = ""
    for page in pages:
        table.add(
            [{**item_summary_to_json(i, keys_only), "revision": i.key_revision} for i in page.items]
        )
        token = token_text(page)
    return token


def _print_tree(pages: Iterator[Page], keys_only: bool) -> str:
    """The keys of a branch follow each other, so only the last key must be remembered. A row
    without a revision is a branch that is no key itself."""
    table = _table(keys_only)
    token = ""
    last: list[bytes] = []
    for page in pages:
        rows: list[JsonObject] = []
        for item in page.items:
            levels = re.findall(rb"[^/]*/|[^/]+", item.key)
            rows += [
                {"key": b"  " * depth + name, "revision": None, "value": None}
                for depth, name in enumerate(levels)
                if levels[: depth + 1] != last[: depth + 1]
            ]
            rows[-1] |= {"revision": item.key_revision, "value": item.value}
            last = levels
        table.add(rows)
        token = token_text(page)
    return token


def _print_json(pages: Iterator[Page], keys_only: bool) -> str:
    items: list[JsonObject] = []
    token = ""
    revision = 0
    for page in pages:
        items += [item_summary_to_json(i, keys_only) for i in page.items]
        token = token_text(page)
        revision = page.revision
    document = {"items": items, "count": len(items), "revision": revision, "token": token or None}
    click.echo(dump_json(document, indent=2))
    return token


def _print_jsonl(pages: Iterator[Page], keys_only: bool) -> str:
    token = ""
    for page in pages:
        for item in page.items:
            click.echo(dump_json(item_summary_to_json(item, keys_only)))
        token = token_text(page)
    return token


def _print_raw(pages: Iterator[Page], keys_only: bool) -> str:
    token = ""
    for page in pages:
        for item in page.items:
            write_raw(item.key + (b"\n" if keys_only else b"\t" + (item.value or b"") + b"\n"))
        token = token_text(page)
    return token


_PRINTERS = {
    "table": _print_table,
    "json": _print_json,
    "jsonl": _print_jsonl,
    "raw": _print_raw,
}
