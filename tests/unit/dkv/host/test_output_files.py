"""Writing files: a new file is whole or absent, whatever happens and whoever else writes."""

import os
import stat
import threading
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from dkv.errors import Misconfigured
from dkv.host.files import FileError, input_name, open_input
from dkv.host.output_files import _move_into_place, is_stdout, open_output


def _write(path: Path, content: bytes, **how: bool) -> None:
    with open_output(path, **how) as file:
        file.write(content)


def _names(directory: Path) -> list[str]:
    return sorted(os.listdir(directory))


def _mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


# -- one writer ------------------------------------------------------------------------------------
def test_a_file_gets_its_name_once_it_is_whole(tmp_path: Path) -> None:
    path = tmp_path / "a"
    with open_output(path) as file:
        file.write(b"new")
        file.flush()
        assert not path.exists()
    assert path.read_bytes() == b"new"
    assert _mode(path) == 0o600
    assert _names(tmp_path) == ["a"]


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt, OSError(28, "no space")])
def test_a_failure_leaves_only_the_old_file(tmp_path: Path, error: type[BaseException]) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"old")
    for place in (path, tmp_path / "new"):
        with pytest.raises(BaseException), open_output(place, replace=True) as file:  # noqa: B017, PT011, PT012
            file.write(b"half")
            raise error
    assert path.read_bytes() == b"old"
    assert _names(tmp_path) == ["a"]


def test_an_older_file_is_replaced_only_on_request(tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"old")
    path.chmod(0o640)
    with pytest.raises(FileError, match=r"a exists already: .* or move it away"), open_output(path):
        pytest.fail("it must be refused before the work")
    _write(path, b"new", replace=True)
    assert path.read_bytes() == b"new"
    assert _mode(path) == 0o640


def test_a_link_stays_a_link(tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "link").symlink_to("disk/a")
    for content in (b"first", b"second"):
        _write(tmp_path / "link", content, replace=True)
        assert (tmp_path / "disk" / "a").read_bytes() == content
    assert (tmp_path / "link").is_symlink()
    assert _names(tmp_path / "disk") == ["a"]


def test_the_longest_file_name_leaves_room_for_its_draft(tmp_path: Path) -> None:
    name = "ж" * (os.pathconf(tmp_path, "PC_NAME_MAX") // 2)  # 251 bytes on fuse-overlayfs
    _write(tmp_path / name, b"new")
    assert _names(tmp_path) == [name]


# -- several writers -------------------------------------------------------------------------------
def test_two_writers_at_once_do_not_harm_each_other(tmp_path: Path) -> None:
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
    assert _names(tmp_path) == ["a"]


def test_the_first_of_two_writers_that_replace_nothing_wins(tmp_path: Path) -> None:
    path = tmp_path / "a"
    with pytest.raises(FileError, match="exists already"), open_output(path) as slow:  # noqa: PT012
        slow.write(b"slow")
        _write(path, b"quick")
    assert path.read_bytes() == b"quick"
    assert _names(tmp_path) == ["a"]


def test_nothing_is_replaced_without_hard_links_either(tmp_path: Path) -> None:
    """A folder cannot be linked, so it stands for a file on a file system without hard links."""
    draft = tmp_path / "draft"
    target = tmp_path / "target"
    draft.mkdir()
    target.write_bytes(b"old")
    with pytest.raises(FileExistsError):
        _move_into_place(str(draft), str(target), replace=False)
    target.unlink()
    _move_into_place(str(draft), str(target), replace=False)
    assert _names(tmp_path) == ["target"]


def test_the_draft_of_a_killed_run_is_removed_by_the_next(tmp_path: Path) -> None:
    for left in ("a.0123abcd.partial", "a.partial", "a.01234567x.partial", "ab.0123abcd.partial"):
        (tmp_path / left).write_bytes(b"half")
    _write(tmp_path / "a", b"new")
    assert _names(tmp_path) == ["a", "a.01234567x.partial", "a.partial", "ab.0123abcd.partial"]


# -- streams and devices -------------------------------------------------------------------------
def test_devices_and_pipes_are_written_directly(tmp_path: Path) -> None:
    _write(Path("/dev/null"), b"gone")
    assert Path("/dev/null").is_char_device()
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    got: list[bytes] = []
    reader = threading.Thread(target=lambda: got.append(pipe.read_bytes()))
    reader.start()
    _write(pipe, b"through")
    reader.join()
    assert got == [b"through"]
    assert _names(tmp_path) == ["pipe"]


def test_an_open_file_is_written_at_its_current_position(tmp_path: Path) -> None:
    """A shell hands it over as /dev/fd/7.

    If it were opened anew, it would be written from its beginning.
    """
    with (tmp_path / "a").open("wb", buffering=0) as file:
        file.write(b"before ")
        _write(Path(f"/dev/fd/{file.fileno()}"), b"new")
        file.write(b" after")
    assert (tmp_path / "a").read_bytes() == b"before new after"


def test_standard_streams_have_several_names() -> None:
    assert all(map(is_stdout, map(Path, ("-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"))))
    assert not any(map(is_stdout, map(Path, ("/tmp/-", "/dev/stderr", "/dev/fd/x"))))
    assert input_name(Path("-")) == input_name(Path("/dev/stdin")) == "standard input"


# -- messages --------------------------------------------------------------------------------------
def test_a_file_that_cannot_be_read_or_written_is_reported_in_a_sentence(tmp_path: Path) -> None:
    for path, words in (
        (tmp_path / "none", "none does not exist"),
        (tmp_path, "cannot be read: Is a directory"),
    ):
        with pytest.raises(Misconfigured, match=words), open_input(path):
            pytest.fail("there is nothing to read")
    for path in (tmp_path, tmp_path / "none" / "a"):
        with (
            pytest.raises(Misconfigured, match="cannot be written"),
            open_output(path, replace=True),
        ):
            pytest.fail("there is no place to write")


def test_an_error_of_another_file_is_not_attributed_to_this_one(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"")
    with pytest.raises(FileNotFoundError), open_input(tmp_path / "a"):
        (tmp_path / "other").read_bytes()


def test_the_error_for_a_file_that_can_only_be_written_in_place_names_a_way_out() -> None:
    """Its folder belongs to another user, or the file is a mount of its own, as in containers."""
    with TemporaryDirectory() as directory:
        path = Path(directory, "a")
        path.write_bytes(b"old")
        path.chmod(0o666)
        os.chmod(directory, 0o555)
        try:
            if os.access(directory, os.W_OK, effective_ids=True):
                pytest.skip("root may write everywhere, because it tests another user's checkout")
            with pytest.raises(FileError, match="use - and redirect the output there"):
                _write(path, b"new", replace=True)
        finally:
            os.chmod(directory, 0o755)
        assert path.read_bytes() == b"old"
