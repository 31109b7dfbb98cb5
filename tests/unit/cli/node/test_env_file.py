"""`dkv --env-file` applies every `DKV_` line, or refuses the file."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv._errors import Misconfigured
from dkv_cli.node.env_file import EnvFile
from dkv_cli.node.main import dkv


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "env"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("DKV_NAME: a", "line 1: cannot parse DKV_NAME"),
        ("\r\n\r\nDKV_NAME a", "line 3: cannot parse DKV_NAME"),
        ("A=1\nDKV_NAME", "line 2: cannot parse DKV_NAME"),
        ("- DKV_NAME=a", "line 1: cannot parse DKV_NAME"),
        ("-DKV_NAME=a", "line 1: cannot parse DKV_NAME"),
        ("set DKV_NAME=a", "line 1: cannot parse DKV_NAME"),
        ("$env:DKV_NAME = 'a'", "line 1: cannot parse DKV_NAME"),
        ('"DKV_NAME=a"', "line 1: cannot parse DKV_NAME"),
        ('DKV_NAME="a";', "line 1: cannot parse DKV_NAME"),
        ('export DKV_NAME="a\nB=1', "line 1: cannot parse DKV_NAME"),
        ('A="a\nDKV_NAME=a\nB="b"', "line 2: DKV_NAME is inside a quote that starts on line 1"),
        ('\nA="a\nDKV_NAME=a"', "line 3: DKV_NAME is inside a quote that starts on line 2"),
        ("DKV_DATA_DIR=a DKV_NAME=a", "line 1: DKV_NAME is part of DKV_DATA_DIR"),
        ("DKV_DATA_DIR=${UNSET}/a", "line 1: DKV_DATA_DIR uses the variable UNSET"),
        ("A=${UNSET}/a\nDKV_DATA_DIR=${A:-b}", "line 2: DKV_DATA_DIR uses the variable UNSET"),
        ("DKV_DATA_DIR=/data/$NODE", "line 1: cannot expand the `$` in DKV_DATA_DIR"),
        ("DKV_DATA_DIR=/data/${NODE:?}", "line 1: cannot expand the `$` in DKV_DATA_DIR"),
        (
            "DKV_INITIAL_CLUSTER_TOKEN=pr$od",
            "line 1: cannot expand the `$` in DKV_INITIAL_CLUSTER_TOKEN; write ${NAME} or "
            "${NAME:-default}, with no variable in the default. For a literal `$`, put the value "
            "in single quotes",
        ),
        ("A=a\nDKV_DATA_DIR=${A:-${B}}", "line 2: cannot expand the `$` in DKV_DATA_DIR"),
        ("A=a\nB=${A:-${C:-c}}\nDKV_NAME=${B}", "line 3: cannot expand the `$` in DKV_NAME"),
    ],
)
def test_line_that_would_be_lost_is_refused(file: Path, text: str, message: str) -> None:
    file.write_bytes(text.encode())
    with pytest.raises(Misconfigured, match=re.escape(f"{file}, {message}")):
        EnvFile(file)


@pytest.mark.parametrize(
    "text",
    [
        "a line of another program\nDKV_NAME=a",
        "echo $DKV_NAME ${DKV_NAME:-x}\nOTHER=${UNSET}\nDKV_NAME=a",
        '; DKV_NAME: b\n;DKV_NAME="b\n  # DKV_NAME b\nDKV_NAME="a"',
        'OTHER="two\nlines"\nexport DKV_NAME = a # a comment',
        "\ufeffDKV_NAME=a\r\n",
        "OTHER=b\rDKV_NAME=a\r",
        "DKV_NAME=${UNSET:-a}",
        "EMPTY=\nDKV_NAME=${EMPTY:-a}${EMPTY}${UNSET:-}",
        "OTHER=${INHERITED}\nDKV_NAME=${OTHER}",
    ],
)
def test_valid_file_is_read(file: Path, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("INHERITED", "a")
    file.write_bytes(text.encode())
    assert dkv.make_context("dkv", [f"--env-file={file}"]).params["name"] == "a"


@pytest.mark.parametrize(
    ("text", "command", "message"),
    [
        ("\nDKV_QOUTA=0", [], "line 2: DKV_QOUTA is not a setting; rename it to DKV_QUOTA"),
        ("dkv_name=a", ["restore", "x"], "line 1: dkv_name is not a setting"),
        ("DKV_DATA_DIR=", [], "line 1: DKV_DATA_DIR is empty"),
    ],
)
def test_unusable_setting_is_named(file: Path, text: str, command: list[str], message: str) -> None:
    file.write_text(text)
    result = CliRunner().invoke(dkv, [f"--env-file={file}", *command])
    assert f"{file}, {message}" in str(result.exception)


def test_local_cluster_refuses_the_file_that_it_would_ignore(file: Path) -> None:
    file.write_text("DKV_BACKUP_RECIPIENT=age1abc")
    result = CliRunner().invoke(dkv, [f"--env-file={file}", "local", "--help"])
    assert result.exit_code == 2
    assert "`dkv local` does not read --env-file" in result.output


@pytest.mark.parametrize(
    "text", ["#" * 2**21, "A=x\n" + "A=${A}${A}\n" * 25], ids=["file", "value"]
)
def test_size_is_limited(file: Path, text: str) -> None:
    file.write_text(text)
    with pytest.raises(Misconfigured, match="1,048,576 bytes"):
        EnvFile(file)


def test_single_quotes_keep_a_dollar_sign(tmp_path: Path) -> None:
    (tmp_path / "env").write_text("DKV_INITIAL_CLUSTER_TOKEN='pr$od'")
    assert EnvFile(tmp_path / "env").values == {"DKV_INITIAL_CLUSTER_TOKEN": "pr$od"}
