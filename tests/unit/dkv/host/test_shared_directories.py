"""What another user has planted in a directory such as /tmp is refused, and nothing else is."""

import os
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import pytest

from dkv._host.files import FileError
from dkv._host.output_files import open_output
from dkv._host.shared_directories import PlantedError, check_directory
from tests.support.host.platforms import linux_only
from tests.support.host.strangers import REFUSAL, STRANGER, give_away, shared_directory

pytestmark = pytest.mark.posix("needs owners and symbolic links")


@pytest.fixture(autouse=True, params=[0o1777, 0o777], ids=["sticky", "not-sticky"])
def _host(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[None]:
    """Enter a directory that has the private directory `home` and the shared one `tmp`."""
    monkeypatch.chdir(tmp_path)
    Path("home").mkdir(mode=0o700)
    with shared_directory(Path("tmp"), request.param):
        yield


def write(path: str, *, replace: bool = True) -> None:
    with open_output(Path(path), replace=replace) as file:
        file.write(b"secret")


def create_file(path: str) -> str:
    Path(path).touch()
    Path(path).chmod(0o666)
    return path


def create_link(path: str, target: str) -> str:
    os.symlink(target, path)
    return path


def create_directory(path: str) -> str:
    os.mkdir(path)
    return path


@contextmanager
def create_pipe(path: str) -> Iterator[Callable[[], bytes]]:
    os.mkfifo(path)
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        yield reader.read


# -- Refused ---------------------------------------------------------------------------------------
@pytest.mark.parametrize("replace", [False, True])
def test_pipe_receives_nothing(replace: bool) -> None:
    with create_pipe("tmp/a") as read:
        give_away("tmp/a")
        with pytest.raises(FileError, match=f"tmp/a {REFUSAL}.*; choose a dir"):
            write("tmp/a", replace=replace)
        assert not read()


def test_file_is_refused_before_anything_is_written() -> None:
    give_away(create_file("tmp/a"))
    with pytest.raises(FileError, match=REFUSAL) as error, open_output(Path("tmp/a"), replace=True):
        pytest.fail("opening must fail")
    assert "redirect standard output" not in str(error.value)
    assert os.listdir("tmp") == ["a"]


@pytest.mark.parametrize(
    ("target", "path"),
    [
        ("../home/new", "tmp/link"),
        ("../home/old", "tmp/link"),
        ("/dev/null", "tmp/link"),
        ("../home/new", "tmp/mine"),
        ("../home/new", "home/mine"),
        ("../home", "tmp/link/new"),
        ("../home", "home/mine/old"),
        ("../home", "tmp/link/../home/new"),
    ],
)
def test_link_is_not_followed(target: str, path: str) -> None:
    create_file("home/old")
    give_away(create_link("tmp/link", target))
    create_link("tmp/mine", "link")
    create_link("home/mine", "../tmp/mine")
    with pytest.raises(FileError, match=f"link {REFUSAL}"):
        write(path)
    assert sorted(os.listdir("home")) == ["mine", "old"]
    assert not Path("home/old").read_bytes()


def test_hard_link_does_not_pass_on_its_mode() -> None:
    os.link(create_file("home/public"), "tmp/a")
    write("tmp/a")
    assert stat.S_IMODE(os.stat("tmp/a").st_mode) == 0o600


def test_strangers_directory_gets_new_files_only(monkeypatch: pytest.MonkeyPatch) -> None:
    os.chmod("tmp", 0o1777)
    give_away(create_directory("tmp/out"), create_directory("tmp/out/deep"))
    give_away(create_file("tmp/out/deep/a"))
    monkeypatch.chdir("tmp/out/deep")
    with pytest.raises(FileError, match=REFUSAL):
        write("a")
    with pytest.raises(PlantedError, match=REFUSAL):
        check_directory(Path())
    write("b")
    assert (os.stat("b").st_uid, stat.S_IMODE(os.stat("b").st_mode)) == (0, 0o600)


# -- Races -----------------------------------------------------------------------------------------
def test_file_that_is_planted_meanwhile_does_not_become_the_owner() -> None:
    with pytest.raises(FileError, match=REFUSAL), open_output(Path("tmp/a"), replace=True) as file:  # noqa: PT012
        file.write(b"secret")
        give_away(create_file("tmp/a"))
    assert os.listdir("tmp") == ["a"]
    assert not Path("tmp/a").read_bytes()


def test_pipe_that_is_swapped_after_its_check_receives_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    real_open = os.open

    def swap_and_open(name: Path, flags: int) -> int:
        os.replace("tmp/planted", "tmp/a")
        return real_open(name, flags)

    with create_pipe("tmp/a"), create_pipe("tmp/planted") as read:
        give_away("tmp/planted")
        with monkeypatch.context() as patch, pytest.raises(FileError):  # noqa: PT012
            patch.setattr(os, "open", swap_and_open)
            write("tmp/a")
        assert not read()


# -- Accepted --------------------------------------------------------------------------------------
@pytest.mark.parametrize("sudo", [False, True])
def test_own_files_links_and_pipes_are_written(sudo: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    with create_pipe("tmp/pipe") as read:
        paths = [create_file("tmp/a"), create_link("tmp/link", "a"), "tmp/pipe"]
        if sudo:
            monkeypatch.setenv("SUDO_UID", str(STRANGER))
            give_away(*paths)
        write("tmp/link")
        write("tmp/pipe", replace=False)
        assert read() == Path("tmp/a").read_bytes() == b"secret"
    assert stat.S_IMODE(os.stat("tmp/a").st_mode) == 0o666


def test_file_of_a_service_is_replaced_elsewhere() -> None:
    give_away(create_directory("etc"), create_file("etc/a"), create_link("etc/link", "a"))
    write("etc/link")
    assert (Path("etc/a").read_bytes(), os.stat("etc/a").st_uid) == (b"secret", STRANGER)


@linux_only("/proc")
def test_own_link_leads_to_an_anonymous_pipe() -> None:
    read_end, write_end = os.pipe()
    with open(read_end, "rb") as reader:
        with open(write_end, "wb"):
            write(create_link("tmp/a", f"/dev/fd/{write_end}"))
        assert reader.read() == b"secret"


def test_loop_of_links_is_an_error() -> None:
    with pytest.raises(FileError, match="Too many levels of symbolic links"):
        write(create_link("tmp/a", "a"))


def test_files_of_the_directorys_owner_are_replaced() -> None:
    """A user has opened their directory to a container, which runs as somebody else."""
    give_away("tmp", create_file("tmp/a"), create_link("tmp/link", "a"))
    write("tmp/link")
    assert Path("tmp/a").read_bytes() == b"secret"


def test_owner_of_new_files_is_no_stranger(monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS gives root's files to `nobody`."""
    create = tempfile.TemporaryFile

    def create_squashed(**options: Path) -> IO[bytes]:
        file = create(dir=options["dir"])
        os.fchown(file.fileno(), STRANGER, STRANGER)
        return file

    monkeypatch.setattr(tempfile, "TemporaryFile", create_squashed)
    give_away(create_file("tmp/a"), create_directory("tmp/certs"))
    write("tmp/a")
    check_directory(Path("tmp/certs"))


def test_strangers_directory_on_a_volume_is_used_as_elsewhere() -> None:
    os.chmod("tmp", 0o777)
    give_away(create_directory("tmp/certs"), create_file("tmp/certs/a"))
    check_directory(Path("tmp/certs"))
    write("tmp/certs/a")


def test_refusal_does_not_advise_removing_what_may_be_the_only_key() -> None:
    os.chmod("tmp", 0o1777)
    give_away(create_directory("tmp/certs"))
    with pytest.raises(PlantedError, match="if you trust that user, move it") as caught:
        check_directory(Path("tmp/certs"))
    assert "remove" not in str(caught.value)
