"""Output files are written atomically, despite failures and concurrent writers."""

import os
import stat
import threading
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from dkv._errors import Misconfigured
from dkv._host import output_files
from dkv._host.files import HAS_FILE_MODES, FileError, input_name, open_input
from dkv._host.output_files import is_stdout, open_output


def _write(path: Path, content: bytes, **options: bool) -> None:
    with open_output(path, **options) as file:
        file.write(content)


def _list_names(directory: Path) -> list[str]:
    return sorted(os.listdir(directory))


def _mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


# -- A single writer -------------------------------------------------------------------------------
def test_file_appears_only_when_complete(tmp_path: Path) -> None:
    path = tmp_path / "a"
    with open_output(path) as file:
        file.write(b"new")
        file.flush()
        assert not path.exists()
    assert path.read_bytes() == b"new"
    assert _mode(path) == 0o600 or not HAS_FILE_MODES
    assert _list_names(tmp_path) == ["a"]


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt, OSError(28, "no space")])
def test_failure_leaves_only_the_old_file(tmp_path: Path, error: type[BaseException]) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"old")
    for target in (path, tmp_path / "new"):
        with pytest.raises(BaseException), open_output(target, replace=True) as file:  # noqa: B017, PT011, PT012
            file.write(b"half")
            raise error
    assert path.read_bytes() == b"old"
    assert _list_names(tmp_path) == ["a"]


def test_existing_file_is_replaced_only_on_request(tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"old")
    path.chmod(0o640)
    with pytest.raises(FileError, match=r"a already exists; .* or move the"), open_output(path):
        pytest.fail("opening must fail before anything is written")
    _write(path, b"new", replace=True)
    assert path.read_bytes() == b"new"
    assert _mode(path) == 0o640 or not HAS_FILE_MODES


@pytest.mark.posix("needs symbolic links")
def test_symlink_is_followed_and_preserved(tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "link").symlink_to("disk/a")
    for content in (b"first", b"second"):
        _write(tmp_path / "link", content, replace=True)
        assert (tmp_path / "disk" / "a").read_bytes() == content
    assert (tmp_path / "link").is_symlink()
    assert _list_names(tmp_path / "disk") == ["a"]


@pytest.mark.posix("needs symbolic links")
@pytest.mark.parametrize("target", ["victim", "/dev/null"])
def test_new_file_is_not_created_through_a_symlink(tmp_path: Path, target: str) -> None:
    (tmp_path / "link").symlink_to(target)
    with pytest.raises(FileError, match="already exists"):
        _write(tmp_path / "link", b"new")
    assert _list_names(tmp_path) == ["link"]


@pytest.mark.posix("needs file modes")
def test_new_file_does_not_inherit_from_one_that_appears_meanwhile(tmp_path: Path) -> None:
    path = tmp_path / "a"
    with pytest.raises(FileError, match="already exists"), open_output(path):  # noqa: PT012
        (temporary,) = tmp_path.iterdir()
        os.link(temporary, tmp_path / "kept")
        path.touch()
        path.chmod(0o666)
    assert _mode(tmp_path / "kept") == 0o600


@pytest.mark.posix("needs pathconf")
def test_longest_file_name_can_be_written(tmp_path: Path) -> None:
    """The name of the temporary file must not exceed the limit either."""
    # The character takes two bytes. The limit varies: fuse-overlayfs allows only 251 bytes.
    name = "ж" * (os.pathconf(tmp_path, "PC_NAME_MAX") // 2)
    _write(tmp_path / name, b"new")
    assert _list_names(tmp_path) == [name]


# -- Concurrent writers ----------------------------------------------------------------------------
def test_concurrent_writers_do_not_interfere(tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"old")
    with open_output(path, replace=True) as first:
        first.write(b"fir")
        with pytest.raises(ValueError, match="broken"), open_output(path, replace=True) as second:  # noqa: PT012
            second.write(b"sec")
            raise ValueError("broken off")
        assert path.read_bytes() == b"old"
        _write(path, b"third", replace=True)
        first.write(b"st")
    assert path.read_bytes() == b"first"
    assert _list_names(tmp_path) == ["a"]


def test_first_writer_to_finish_wins_without_replace(tmp_path: Path) -> None:
    path = tmp_path / "a"
    with pytest.raises(FileError, match="already exists"), open_output(path) as slow_writer:  # noqa: PT012
        slow_writer.write(b"slow")
        _write(path, b"quick")
    assert path.read_bytes() == b"quick"
    assert _list_names(tmp_path) == ["a"]


@pytest.mark.posix("renaming never replaces a file there")
def test_existing_file_is_protected_without_hard_link_support(tmp_path: Path) -> None:
    """A directory cannot be hard-linked, so it simulates a file system without hard links."""
    temporary = tmp_path / "temporary"
    target = tmp_path / "target"
    temporary.mkdir()
    target.write_bytes(b"old")
    with pytest.raises(FileExistsError):
        output_files._move_into_place(str(temporary), str(target), replace=False)
    target.unlink()
    output_files._move_into_place(str(temporary), str(target), replace=False)
    assert _list_names(tmp_path) == ["target"]


def test_temporary_of_a_killed_run_is_removed_by_the_next(tmp_path: Path) -> None:
    for leftover in (
        "a.0123abcd.partial",
        "a.partial",
        "a.01234567x.partial",
        "ab.0123abcd.partial",
    ):
        (tmp_path / leftover).write_bytes(b"half")
    _write(tmp_path / "a", b"new")
    assert _list_names(tmp_path) == ["a", "a.01234567x.partial", "a.partial", "ab.0123abcd.partial"]


# -- Streams and devices ---------------------------------------------------------------------------
@pytest.mark.posix("needs /dev")
def test_devices_and_pipes_are_written_directly(tmp_path: Path) -> None:
    _write(Path("/dev/null"), b"gone")
    assert Path("/dev/null").is_char_device()
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    contents: list[bytes] = []
    reader = threading.Thread(target=lambda: contents.append(pipe.read_bytes()))
    reader.start()
    _write(pipe, b"through")
    reader.join()
    assert contents == [b"through"]
    assert _list_names(tmp_path) == ["pipe"]


@pytest.mark.posix("needs named pipes")
def test_file_that_takes_the_place_of_a_pipe_is_not_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "a"
    os.mkfifo(path)
    (tmp_path / "planted").touch()
    real_open = os.open

    def swap_and_open(name: Path, flags: int) -> int:
        (tmp_path / "planted").replace(path)
        return real_open(name, flags)

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", swap_and_open)
        with pytest.raises(FileError, match="already exists"):
            _write(path, b"secret")
    assert path.read_bytes() == b""


@pytest.mark.posix("needs /dev")
def test_open_file_is_written_at_its_current_position(tmp_path: Path) -> None:
    """A shell passes such a file as /dev/fd/N. Reopening it would overwrite its beginning."""
    with (tmp_path / "a").open("wb", buffering=0) as file:
        file.write(b"before ")
        _write(Path(f"/dev/fd/{file.fileno()}"), b"new")
        file.write(b" after")
    assert (tmp_path / "a").read_bytes() == b"before new after"


@pytest.mark.posix("needs /dev")
def test_standard_streams_have_several_names() -> None:
    assert all(map(is_stdout, map(Path, ("-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"))))
    assert not any(map(is_stdout, map(Path, ("/tmp/-", "/dev/stderr", "/dev/fd/x"))))
    assert input_name(Path("-")) == input_name(Path("/dev/stdin")) == "standard input"


# -- Error messages --------------------------------------------------------------------------------
def test_io_errors_have_descriptive_messages(tmp_path: Path) -> None:
    for path, message in (
        (tmp_path / "none", "none does not exist"),
        (tmp_path, "cannot read .*: (Is a directory|Permission denied)"),
    ):
        with pytest.raises(Misconfigured, match=message), open_input(path):
            pytest.fail("opening must fail")
    for path in (tmp_path, tmp_path / "none" / "a"):
        with (
            pytest.raises(Misconfigured, match="cannot write"),
            open_output(path, replace=True),
        ):
            pytest.fail("opening must fail")


def test_error_of_another_file_is_not_attributed_to_this_one(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"")
    with pytest.raises(FileNotFoundError), open_input(tmp_path / "a"):
        (tmp_path / "other").read_bytes()


@pytest.mark.posix("needs file modes")
@pytest.mark.usefixtures("enforced_permissions")
def test_error_for_irreplaceable_file_suggests_redirection() -> None:
    """This happens if the directory belongs to another user, or the file is a bind mount."""
    with TemporaryDirectory() as directory:
        path = Path(directory, "a")
        path.write_bytes(b"old")
        path.chmod(0o666)
        os.chmod(directory, 0o555)
        try:
            with pytest.raises(FileError, match="redirect standard output instead"):
                _write(path, b"new", replace=True)
        finally:
            os.chmod(directory, 0o755)
        assert path.read_bytes() == b"old"
