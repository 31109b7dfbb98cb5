"""The option and the output of the commands that pause a schedule or a queue."""

from datetime import datetime

import click

from dkv._pause import Pause
from dkv._text.escaping import escape
from dkv._text.time_span import format_time_span
from dkv._unix_time import format_timestamp
from dkv_cli.output import print_result
from dkv_cli.parameter_types import DURATION
from dkv_services.formatting.json_values import JsonObject, time_to_json

duration_option = click.option(
    "--for",
    "duration",
    type=DURATION,
    metavar="DURATION",
    help="End the pause after this time, such as 12h.  [default: no end]",
)


def print_paused(output_format: str, name: bytes, pause: Pause) -> None:
    """Print the result of `pause`."""
    until_ms = time_to_json(pause.until)
    end = "it is resumed" if until_ms is None else format_timestamp(until_ms)
    result = {"name": name} | pause_to_json(pause)
    print_result(output_format, result, f"paused {escape(name)} until {end}")


def print_resumed(output_format: str, name: bytes, *, was_paused: bool) -> None:
    """Print the result of `resume`."""
    text = f"resumed {escape(name)}" if was_paused else f"{escape(name)} was not paused"
    print_result(output_format, {"name": name, "was_paused": was_paused}, text)


def pause_to_json(pause: Pause) -> JsonObject:
    """Return a pause for the JSON formats."""
    return {
        "author": pause.author,
        "since_ms": time_to_json(pause.since),
        "until_ms": time_to_json(pause.until),
    }


def format_pause(pause: Pause, now: datetime) -> str:
    """Describe a pause in a table's cell."""
    left = format_time_span((pause.until - now).total_seconds()) if pause.until else None
    return f"paused by {pause.author}, " + (f"ends in {left}" if left else "no end")
