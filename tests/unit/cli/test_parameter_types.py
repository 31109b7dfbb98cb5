"""Parsing of option values, and precedence between mutually exclusive options."""

from pathlib import Path
from typing import Any

import click
import pytest
from click.core import ParameterSource as Source
from hypothesis import given
from hypothesis import strategies as st

from dkv._errors import Misconfigured
from dkv._input.variables import read_variable
from dkv._text.escaping import describe_control_character, printable
from dkv_cli.exclusive_options import resolve_exclusive_options
from dkv_cli.parameter_types import DIRECTORY, DURATION, FILE, IDENTIFIER, SIZE, Duration, Size


def _get_error(kind: click.ParamType[Any], text: str) -> str:
    with pytest.raises(click.BadParameter) as exc_info:
        kind.convert(text, None, None)
    return exc_info.value.message


# Text


@pytest.mark.parametrize("kind", [IDENTIFIER, FILE, DIRECTORY])
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("n1\r", "character 3 is a carriage return (check for Windows line endings)"),
        ("n\n1", "character 2 is a line feed"),
        ("\x1b[2J", "character 1 is an escape character"),
        ("n\x851", "character 2 is the control character '\\x85'"),
        ("n1 ", "must not start or end with a space"),
        ("\u00a0n1", "must not start or end with a space"),
        ("", "must not be empty"),
    ],
)
def test_invisible_characters_are_identified_and_rejected(
    kind: click.ParamType[Any], text: str, message: str
) -> None:
    assert message in _get_error(kind, text)
    assert _get_error(kind, text).isprintable()


@pytest.mark.parametrize("text", ["~/n1", "~anna/n1", "$HOME/n1", "${HOME}/n1"])
def test_unexpanded_shell_syntax_in_a_path_is_rejected(text: str) -> None:
    assert f"did not expand {text[0]}" in _get_error(DIRECTORY, text)
    assert DIRECTORY.convert(f"./{text}", None, None) == Path(text)


@pytest.mark.parametrize("text", ["n1", "/var/lib/n 1", "жа", "a\u200cb", "\udcff", "a$b~", "-"])
def test_valid_paths_are_accepted_unchanged(text: str) -> None:
    assert FILE.convert(text, None, None) == Path(text)


@given(st.text())
def test_printed_text_has_one_line_and_no_terminal_controls(text: str) -> None:
    assert printable(text).isprintable()
    assert describe_control_character(text).isprintable()


# Numbers with units


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("500ms", 0.5), ("1.5s", 1.5), ("0", 0), ("90s", 90), ("10m", 600), ("7d", 604_800)],
)
def test_duration_is_converted_to_seconds(text: str, seconds: float) -> None:
    assert DURATION.convert(text, None, None) == seconds


@pytest.mark.parametrize("text", ["nan", "inf", "1e3", "-1", "1_000", "٣", "10 m", "5\r", "5M"])
def test_invalid_durations_are_rejected(text: str) -> None:
    assert "is not a valid duration" in _get_error(DURATION, text)


def test_duration_needs_a_unit_unless_its_option_has_one() -> None:
    assert "needs a unit" in _get_error(DURATION, "8")
    assert Duration(needs_unit=False).convert("8", None, None) == 8


def test_duration_has_bounds() -> None:
    assert "must be between 0.1 and 60 seconds" in _get_error(Duration(0.1, 60), "61s")
    assert "must be between 0.1 and 60 seconds" in _get_error(Duration(0.1, 60), "0")


@pytest.mark.parametrize(
    ("text", "size"), [("0", 0), ("4096", 4096), ("64KiB", 65_536), ("2GiB", 2**31)]
)
def test_size_is_in_bytes_or_in_powers_of_1024(text: str, size: int) -> None:
    assert SIZE.convert(text, None, None) == size


@pytest.mark.parametrize("text", ["10GB", "10G", "1.5GiB", "-1", "1_000", "10 MiB", "GiB"])
def test_invalid_sizes_are_rejected(text: str) -> None:
    assert "is not a valid size" in _get_error(SIZE, text)
    assert "at most 1024 bytes" in _get_error(Size(1024), "1MiB")
    assert "at least 1024 bytes" in _get_error(Size(minimum=1024), "1023")


# Precedence. Values from --env-file have click's source DEFAULT_MAP.


@pytest.mark.parametrize(
    ("insecure", "cert", "winner"),
    [
        (Source.COMMANDLINE, Source.ENVIRONMENT, "insecure"),
        (Source.ENVIRONMENT, Source.COMMANDLINE, "cert"),
        (Source.DEFAULT_MAP, Source.ENVIRONMENT, "cert"),
        (Source.ENVIRONMENT, Source.DEFAULT_MAP, "insecure"),
        (Source.COMMANDLINE, Source.COMMANDLINE, None),
        (Source.ENVIRONMENT, Source.ENVIRONMENT, None),
    ],
)
def test_precedence_is_option_then_variable_then_file(
    insecure: Source, cert: Source, winner: str | None
) -> None:
    values: dict[str, Any] = {"insecure": True, "cert": "a", "key": "b"}
    sources = {"insecure": insecure, "cert": cert, "key": Source.DEFAULT_MAP}
    if winner is None:
        with pytest.raises(Misconfigured, match="--insecure cannot be used with --cert, --key"):
            resolve_exclusive_options(values, sources.get, ("insecure",), ("cert", "key"))
        return
    resolve_exclusive_options(values, sources.get, ("insecure",), ("cert", "key"))
    assert (values["insecure"], values["cert"]) == (
        (True, None) if winner == "insecure" else (None, "a")
    )


def test_unset_option_causes_no_conflict() -> None:
    values: dict[str, Any] = {"insecure": False, "cert": "a"}
    resolve_exclusive_options(
        values, {"insecure": Source.ENVIRONMENT}.get, ("insecure",), ("cert",)
    )
    assert values == {"insecure": False, "cert": "a"}


def test_malformed_secret_in_a_variable_is_rejected_without_echoing_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A trailing space is allowed, because it may be part of the secret."""
    monkeypatch.setenv("DKVCTL_PASSPHRASE", "sesame ")
    assert read_variable("DKVCTL_PASSPHRASE") == "sesame "
    monkeypatch.setenv("DKVCTL_PASSPHRASE", "sesame\r")
    with pytest.raises(Misconfigured, match="character 7 is a carriage return") as exc_info:
        read_variable("DKVCTL_PASSPHRASE")
    assert "sesame" not in str(exc_info.value)
