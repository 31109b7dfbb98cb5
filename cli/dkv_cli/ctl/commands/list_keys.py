"""`dkvctl list`: print keys in order, one page at a time."""

import re
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Iterator

import click

from dkv._limits import MAX_LIST_LIMIT
from dkv.client import Page
from dkv.client._engine.calls import ListOptions
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.raw_prefix import prefix_flag
from dkv_cli.output import Table, format_json, print_note, print_result, write_raw
from dkv_cli.parameter_types import BYTES, REVISION
from dkv_services.formatting.items import item_summary_to_json
from dkv_services.formatting.json_values import JsonObject

_BEFORE_ITEMS = '{\n  "items": ['
_AFTER_ITEMS = "\n  ]"


@click.command(name="list", cls=CtlCommand)
@click.argument("prefix", type=BYTES, required=False)
@prefix_flag
@click.option(
    "--from", "start", type=BYTES, metavar="KEY", help="Start of the key range (inclusive)."
)
@click.option("--to", "end", type=BYTES, metavar="KEY", help="End of the key range (exclusive).")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="List at most N keys.")
@click.option(
    "--token",
    metavar="TOKEN",
    help="Continuation token from an earlier listing that was truncated by --limit.",
)
@click.option(
    "--revision", type=REVISION, metavar="N", help="List the keys as they were at revision N."
)
@click.option("--tree", is_flag=True, help="Show the keys as a tree, using / as the separator.")
@click.option("--keys-only", is_flag=True, help="Print keys without their values.")
@click.option("--count-only", is_flag=True, help="Print only the number of keys.")
@click.pass_obj
def list_keys(
    global_options: GlobalOptions,
    prefix: bytes | None,
    is_prefix: bool,
    tree: bool,
    count_only: bool,
    start: bytes | None,
    end: bytes | None,
    limit: int | None,
    token: str | None,
    revision: int | None,
    keys_only: bool,
) -> None:
    """List keys in sorted order, optionally restricted to PREFIX or a range.

    All keys are read at the same revision. If --limit truncates the list, a continuation token for
    --token is printed on standard error (with -o json, in the `token` field).
    """
    output_format = global_options.output_format
    if is_prefix and prefix is None:
        raise click.UsageError("--prefix needs a PREFIX")
    if prefix is not None and (start or end):
        raise click.UsageError("PREFIX cannot be used with --from or --to")
    if end and end <= (start or b""):
        raise click.UsageError("the key range is empty; --to must sort after --from")
    if tree and count_only:
        raise click.UsageError(
            "--tree cannot be used with --count-only; to count keys by prefix, run `dkvctl df`"
        )
    if tree and output_format != "table":
        raise click.UsageError(
            f"--tree cannot be used with the output format {output_format}; use -o table"
        )
    options: ListOptions = {"start": start, "end": end, "revision": revision}
    prefix = None if start or end else prefix or b""
    with global_options.client() as client:
        if count_only:
            count = client.count(prefix, **options)
            print_result(output_format, {"count": count}, str(count))
            return
        options |= {"keys_only": keys_only, "limit": MAX_LIST_LIMIT, "token": _parse_token(token)}
        pages = client._list_pages(prefix, None, options, max_keys=limit)
        print_pages = _print_tree if tree else _PRINTERS[output_format]
        next_token = print_pages(_check_revision(pages, revision), keys_only)
    if next_token and output_format != "json":
        print_note(f"more keys are available; continue with --token {next_token}")


def _check_revision(pages: Iterator[Page], revision: int | None) -> Iterator[Page]:
    for page in pages:
        if revision not in (None, page.store_revision):
            message = (
                f"--token belongs to a listing at revision {page.store_revision}, but "
                f"--revision is {revision}"
            )
            raise click.UsageError(f"{message}; omit one of these options")
        yield page


def _parse_token(text: str | None) -> bytes:
    try:
        return b64decode(text or "", altchars=b"-_", validate=True)
    except ValueError:
        raise click.UsageError(
            "invalid --token; use the token printed by `dkvctl list --limit N`"
        ) from None


def format_token(page: Page) -> str:
    """Return the page's continuation token as `--token` accepts it, or "" for the last page."""
    return urlsafe_b64encode(page.token).decode()


def _create_table(keys_only: bool) -> Table:
    return Table(("key", "revision", *(() if keys_only else ("value",))))


def _print_table(pages: Iterator[Page], keys_only: bool) -> str:
    table = _create_table(keys_only)
    token = ""
    for page in pages:
        table.add(
            [
                {"key": item.key, "revision": item.mod_revision, "value": item.value}
                for item in page.items
            ]
        )
        token = format_token(page)
    return token


def _print_tree(pages: Iterator[Page], keys_only: bool) -> str:
    """Print keys as an indented tree. An inner node that is not itself a key has no revision.

    Keys arrive sorted, so comparing each path with the previous one finds the new inner nodes.
    """
    table = _create_table(keys_only)
    token = ""
    previous_segments: list[bytes] = []
    for page in pages:
        rows: list[JsonObject] = []
        for item in page.items:
            segments = re.findall(rb"[^/]*/|[^/]+", item.key)
            rows += [
                {"key": b"  " * depth + name, "revision": None, "value": None}
                for depth, name in enumerate(segments)
                if segments[: depth + 1] != previous_segments[: depth + 1]
            ]
            rows[-1] |= {"revision": item.mod_revision, "value": item.value}
            previous_segments = segments
        table.add(rows)
        token = format_token(page)
    return token


def _print_json(pages: Iterator[Page], keys_only: bool) -> str:
    """Print one document, or nothing after an error. Each page is encoded as soon as it arrives."""
    parts = []
    count = 0
    token = ""
    revision = 0
    for page in pages:
        if items := [item_summary_to_json(item, keys_only) for item in page.items]:
            text = format_json({"items": items}, indent=2)
            parts.append(text.removeprefix(_BEFORE_ITEMS).removesuffix(_AFTER_ITEMS + "\n}"))
        count += len(items)
        token = format_token(page)
        revision = page.store_revision
    document = {"items": [], "count": count, "store_revision": revision, "token": token or None}
    text = format_json(document, indent=2)
    if parts:
        rest = text.removeprefix(_BEFORE_ITEMS + "]")
        text = "".join((_BEFORE_ITEMS, ",".join(parts), _AFTER_ITEMS, rest))
    click.echo(text)
    return token


def _print_jsonl(pages: Iterator[Page], keys_only: bool) -> str:
    token = ""
    for page in pages:
        lines = [format_json(item_summary_to_json(item, keys_only)) + "\n" for item in page.items]
        click.echo("".join(lines), nl=False)
        token = format_token(page)
    return token


def _print_raw(pages: Iterator[Page], keys_only: bool) -> str:
    token = ""
    for page in pages:
        for item in page.items:
            write_raw(item.key + (b"\n" if keys_only else b"\t" + (item.value or b"") + b"\n"))
        token = format_token(page)
    return token


# Each function prints all pages and returns the continuation token of the last page.
_PRINTERS = {
    "table": _print_table,
    "json": _print_json,
    "jsonl": _print_jsonl,
    "raw": _print_raw,
}
