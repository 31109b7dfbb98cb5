"""`dkv recover`: which directory reaches furthest, what the others would lose, and the result."""

import fcntl
import hashlib
import json
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner, Result

from dkv.backup.file_format import verify_backup
from dkv.errors import ExitCode, FatalError, Misconfigured
from dkv.ids import ClusterSeed
from dkv.kv.apply import Applier
from dkv.kv.revision_gaps import Gap
from dkv.kv.state import State
from dkv.limits import ClusterLimits
from dkv.messages.entries import (
    NO_CERTIFICATE,
    Entry,
    EntryKind,
    create_entry,
    genesis,
    pack_batch,
    pack_bootstrapped,
    pack_request,
)
from dkv.packing import pack
from dkv.protocol.schema import RawOp
from dkv_actors.storage import interfaces as ports
from dkv_actors.storage import start_checks
from dkv_actors.storage.data_dir import DataDirectory
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, HardState
from dkv_actors.storage.quorum_loss import Loss, compute_loss, most_up_to_date, replay_directory
from dkv_cli.ctl.main import cli
from dkv_cli.node.inspect import copy_of, inspect
from dkv_cli.node.recover import recover, words_of
from dkv_cli.node.restore import restore
from tests.unit.actors.storage.test_restore import reader

LIMITS = ClusterLimits()
FOUNDING = ClusterSeed(b"", "token", ("n1", "n2", "n3"))


class Log(NamedTuple):
    """A log with one put per entry, each in the given term.

    A 0 deletes the first key, in the term before.

    `committed` is the last entry known committed, `applied` the last one applied.
    """

    terms: tuple[int, ...]
    committed: int
    applied: int
    token: str = "token"
    nonce: bytes = b""  # of an OPENED after the puts
    last: tuple[RawOp, ...] = ()  # an admin's operations after that

    def entries(self) -> list[Entry]:
        found = [genesis(FOUNDING._replace(token=self.token), LIMITS)]
        for number, term in enumerate(self.terms, 2):
            op = ("put", b"k%d" % number, b"%d" % term) if term else ("delete", b"k2")
            payload = pack_batch("n1", 1, 1, (pack_request("", 0, 0, 0, (op,)),))
            found.append(
                create_entry(
                    found[-1].checksum,
                    index=number,
                    term=term or found[-1].term,
                    kind=EntryKind.COMMANDS,
                    cluster_time_ms=number,
                    wall_ms=1_000 + number,
                    payload=payload,
                )
            )
        if self.nonce:
            found.append(
                create_entry(
                    found[-1].checksum,
                    index=len(found) + 1,
                    term=found[-1].term,
                    kind=EntryKind.BOOTSTRAPPED,
                    cluster_time_ms=9,
                    wall_ms=9,
                    payload=pack_bootstrapped(3, self.nonce),
                )
            )
        if self.last:
            request = pack(("admin", 0, 0, 0, 0, self.last, NO_CERTIFICATE[1:]))
            payload = pack_batch("n1", 1, 1, (request,))
            found.append(
                create_entry(
                    found[-1].checksum,
                    index=len(found) + 1,
                    term=found[-1].term,
                    kind=EntryKind.COMMANDS,
                    cluster_time_ms=9,
                    wall_ms=9,
                    payload=payload,
                )
            )
        return found


SHORT = Log((1, 1, 1), committed=3, applied=3)
LONG = Log((1, 1, 1, 2, 0), committed=3, applied=2)
STALE = Log((1, 1, 1, 1, 1, 1, 1), committed=4, applied=4)  # longer, of an earlier term


def make(directory: Path, log: Log) -> Path:
    data_directory = DataDirectory(directory)
    log_store = data_directory.log_store()
    watermark_store = data_directory.watermark_store()
    table = data_directory.state_store(7)
    entries = log.entries()
    first = entries[0]
    hard = HardState(
        DIRECTORY_FORMAT, directory.name, 7, False, first.payload, first.checksum, term=9
    )
    start_checks.create(log_store, watermark_store, hard, first)
    log_store.replace(0, entries[1:])
    log_store.commit()
    seen = entries[log.committed - 1]
    watermark_store.write(ports.Watermark(seen.index, seen.term, seen.checksum, 9, 0))
    state = State(table, LIMITS)
    for entry in entries[: log.applied]:
        Applier(state).apply(entry)
    state.commit()
    for each in (log_store, watermark_store, table, data_directory):
        each.close()
    return directory


def run(*words: object) -> Result:
    return CliRunner().invoke(recover, [str(word) for word in words])


def content(directory: Path) -> dict[str, bytes]:
    return {p.name: hashlib.sha256(p.read_bytes()).digest() for p in directory.iterdir()}


def lost(directory: Path, chosen: Log, best: Log) -> Loss:
    survivors = []
    for name, log in (("a", chosen), ("b", best)):
        with (
            copy_of(make(directory / name, log)) as copy,
            replay_directory(copy) as (survivor, _state),
        ):
            survivors.append(survivor)
    assert most_up_to_date(survivors) == 1
    return compute_loss(*survivors)


def test_the_longest_log_of_the_last_term_is_the_furthest(tmp_path: Path) -> None:
    assert lost(tmp_path / "1", SHORT, LONG) == Loss(4, 2, 2, 0)
    assert lost(tmp_path / "2", STALE, LONG) == Loss(4, 2, 2, 4)
    assert lost(tmp_path / "3", SHORT, STALE) == Loss(4, 4, 4, 0)


def test_a_log_trimmed_beyond_anothers_end_is_compared_by_commit_index(
    tmp_path: Path,
) -> None:
    with copy_of(make(tmp_path / "a", SHORT)) as copy, replay_directory(copy) as (short, _state):
        pass
    with copy_of(make(tmp_path / "b", LONG)) as copy, replay_directory(copy) as (long, _state):
        pass
    cut = long._replace(checksums={6: long.checksums[6]})
    assert compute_loss(short, cut) == Loss(3, 3, 3, 1)


def test_the_loss_is_described_in_words() -> None:
    assert words_of(Loss(4, 0, 0, 0)) == "nothing that another directory here holds"
    assert words_of(Loss(4, 2, 1, 0)) == "2 entries after entry 4, 1 revision"
    assert "3 of its own entries" in words_of(Loss(4, 2, 1, 3))


def test_directories_are_compared_and_left_as_they_are(tmp_path: Path) -> None:
    a = make(tmp_path / "a", SHORT)
    b = make(tmp_path / "b", LONG)
    before = content(a), content(b)
    result = run(a, b)
    assert result.exit_code == 0, result.output
    said = [" ".join(line.split()) for line in result.output.splitlines()]
    assert f"The newest data: {b}" in said
    assert "last entry index 6, term 2" in said
    assert "watermark entry 3 was committed" in said
    assert "not known committed 3 entries at the end" in said
    assert "would lose 2 entries after entry 4, 2 revisions" in said
    assert "would lose nothing that another directory here holds" in said
    assert (content(a), content(b)) == before


def test_the_backup_has_every_entry_of_the_log(tmp_path: Path) -> None:
    a = make(tmp_path / "a", SHORT)
    b = make(tmp_path / "b", LONG)
    file = tmp_path / "f"
    result = run(a, b, "--save", file)
    assert result.exit_code == 0, result.output
    assert "This includes 3 entries at the end of its log" in result.output
    found = verify_backup(reader(file.read_bytes()))
    assert (found.header.index, found.header.term) == (6, 2)
    assert (found.header.revision, found.keys) == (5, 3)
    assert found.header.cluster == FOUNDING.cluster_id()
    assert isinstance(run(a, b, "--save", file).exception, Misconfigured)
    chosen = run(a, b, "--from", a, "--save", tmp_path / "g")
    assert chosen.exit_code == 0, chosen.output
    assert verify_backup(reader((tmp_path / "g").read_bytes())).keys == 3


def test_restored_members_belong_to_one_new_cluster(tmp_path: Path) -> None:
    b = make(tmp_path / "b", LONG)
    file = tmp_path / "f"
    (tmp_path / "n1").mkdir()
    told = ("--initial-cluster", "n1=h:1,n2=h:2", "--initial-cluster-token", "token", "--insecure")
    result = run(b, "--save", file, "--make", tmp_path / "n1", "--name", "n1", *told)
    assert result.exit_code == 0, result.output
    salt = result.output.split("--salt ")[1].split()[0]
    assert f"For n2: dkv restore {file} with --salt {salt}" in result.output
    words = [file, "--name", "n2", "--data-dir", tmp_path / "n2", "--salt", salt, *told]
    second = CliRunner().invoke(restore, [str(word) for word in words])
    assert second.exit_code == 0, second.output
    bases = set()
    clusters = set()
    for name in ("n1", "n2"):
        with copy_of(tmp_path / name) as copy, replay_directory(copy) as (survivor, state):
            bases.add(survivor.last)
            clusters.add(survivor.cluster)
            assert (survivor.keys, state.applied_index, survivor.hard_state.base.index) == (3, 6, 6)
    assert len(bases) == len(clusters) == 1
    assert clusters != {FOUNDING.cluster_id()}


@pytest.mark.parametrize(
    ("more", "words"),
    [
        (["--make", "x"], "--make needs --name and --initial-cluster"),
        (["--make", "x", "--name", "n1", "--initial-cluster", "n1=h:1"], "without certificates"),
        (
            ["--make", "x", "--name", "n1", "--initial-cluster", "n1=h:1,n2=h:2", "--insecure"],
            "add --save FILE",
        ),
        (["--from", "elsewhere"], "it must be one of the DIR"),
    ],
)
def test_contradictory_options_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, more: list[str], words: str
) -> None:
    monkeypatch.chdir(tmp_path)
    result = run(make(tmp_path / "a", SHORT), *more)
    assert isinstance(result.exception, Misconfigured)
    assert words in str(result.exception)
    assert [path.name for path in tmp_path.iterdir()] == ["a"]


def test_directories_of_two_clusters_are_not_compared(tmp_path: Path) -> None:
    result = run(make(tmp_path / "a", SHORT), make(tmp_path / "b", SHORT._replace(token="another")))
    assert "to different clusters" in str(result.exception)


def test_a_directory_of_the_cluster_before_a_wipe_is_not_compared(tmp_path: Path) -> None:
    old, new, late = (
        make(tmp_path / name, SHORT._replace(nonce=nonce))
        for name, nonce in (("a", b"earlier."), ("b", b"present."), ("c", b""))
    )
    assert "to different clusters" in str(run(old, new).exception)
    assert run(new, late).exit_code == 0  # its log ends before OPENED


@pytest.mark.parametrize(("committed", "gaps"), [(4, (Gap(4, 7),)), (8, ())])
def test_revisions_that_another_leader_may_have_used_become_a_gap(
    tmp_path: Path, committed: int, gaps: tuple[Gap, ...]
) -> None:
    file = tmp_path / "backup"
    run(make(tmp_path / "a", STALE._replace(committed=committed)), "--save", file)
    contents = verify_backup(reader(file.read_bytes()))
    assert contents.keys == 7
    assert contents.gaps == gaps


def test_a_directory_in_use_is_refused(tmp_path: Path) -> None:
    a = make(tmp_path / "a", SHORT)
    with (a / "lock").open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        result = run(make(tmp_path / "b", LONG), a)
    assert isinstance(result.exception, FatalError)
    assert result.exception.exit_code is ExitCode.LOCKED
    assert str(a) in str(result.exception)


@pytest.mark.parametrize("name", ["log.db", "state.db", "watermark"])
def test_a_damaged_directory_is_named_and_never_chosen(tmp_path: Path, name: str) -> None:
    """No other directory is chosen either, except on request: the damaged one may be further."""
    a = make(tmp_path / "a", SHORT)
    b = make(tmp_path / "b", LONG)
    file = tmp_path / "f"
    found = bytearray((b / name).read_bytes())
    found[:] = bytes(len(found)) if name == "watermark" else found.replace(b"k2", b"k0")
    (b / name).write_bytes(found)
    assert f"The newest data: {a}" in run(a, b).output
    for more in ([], ["--from", b]):
        result = run(a, b, *more, "--save", file)
        assert isinstance(result.exception, FatalError), result.output
        assert f"{b} cannot be used" in str(result.exception)
        assert not file.exists()
    assert isinstance(run(b).exception, FatalError)
    result = run(a, b, "--from", a, "--save", file)
    assert result.exit_code == 0, result.output
    assert verify_backup(reader(file.read_bytes())).keys == 3


def test_a_newcomer_that_had_received_nothing_cannot_be_recovered(tmp_path: Path) -> None:
    data_directory = DataDirectory(tmp_path / "a")
    log_store = data_directory.log_store()
    watermark_store = data_directory.watermark_store()
    table = data_directory.state_store(7)
    first = genesis(FOUNDING, LIMITS)
    watermark_store.write(start_checks.EMPTY_WATERMARK)
    log_store.create(HardState(DIRECTORY_FORMAT, "n4", 7, True, first.payload, first.checksum), ())
    for each in (log_store, watermark_store, table, data_directory):
        each.close()
    b = make(tmp_path / "b", SHORT)
    assert f"The newest data: {b}" in run(tmp_path / "a", b).output
    result = run(tmp_path / "a", "--save", tmp_path / "f")
    assert "not received any data yet" in str(result.exception)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a", "b"]


def test_grants_that_only_the_log_has_are_recovered(tmp_path: Path) -> None:
    ops = ("access_grant", "web", b"a/"), ("access_revoke", "old", 5, 9), ("access_require", True)
    old = tmp_path / "old"
    new = tmp_path / "new"
    file = tmp_path / "a.dkv"
    make(old, SHORT._replace(nonce=b"n" * 8, last=ops))
    names = "--name=n1", "--initial-cluster=n1=h:1", "--insecure"
    assert (
        "access      1 grant, 1 revocation"
        in run(old, "--save", file, "--make", new, *names).output
    )
    assert file.read_bytes().startswith(b"dkv-backup 4\n")
    for command, words in ((cli, ["snapshot", "inspect", str(file)]), (inspect, [str(new)])):
        found = json.loads(CliRunner().invoke(command, [*words, "-o", "json"]).stdout)
        assert (found["grants"], found["grants_required"], found["revocations"]) == (1, True, 1)
