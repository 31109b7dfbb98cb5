"""State hashes of members: the majority of all voters decides, and is announced once."""

from dkv.cluster.state_hashes import ReportedHashes

VOTERS = N1, N2, N3 = ("n1", 1), ("n2", 2), ("n3", 3)


def test_a_majority_of_all_voters_decides_not_of_those_that_reported() -> None:
    hashes = ReportedHashes(1)
    hashes.add(10, N1, 5)
    assert hashes.take_majority_hash(10, VOTERS) is None
    hashes.add(10, N2, 6)
    assert hashes.take_majority_hash(10, VOTERS) is None
    hashes.add(10, N3, 6)
    assert hashes.take_majority_hash(10, VOTERS) == 6


def test_a_majority_is_announced_once() -> None:
    hashes = ReportedHashes(1)
    for voter in (N1, N2):
        hashes.add(10, voter, 5)
    assert (hashes.take_majority_hash(10, VOTERS), hashes.take_majority_hash(10, VOTERS)) == (
        5,
        None,
    )


def test_the_hash_at_a_leaders_first_entry_is_announced_only_if_a_voter_differs() -> None:
    hashes = ReportedHashes(10)
    for voter in (N1, N2):
        hashes.add(10, voter, 5)
    assert hashes.take_majority_hash(10, VOTERS) is None
    hashes.add(10, N3, 6)
    assert hashes.take_majority_hash(10, VOTERS) == 5


def test_a_member_that_repeats_itself_counts_once() -> None:
    hashes = ReportedHashes(1)
    for _ in range(3):
        hashes.add(10, N1, 5)
    assert hashes.take_majority_hash(10, VOTERS) is None


def test_a_split_lasts_until_a_majority_agrees_or_a_disk_no_longer_votes() -> None:
    hashes = ReportedHashes(1)
    hashes.add(10, N1, 1)
    assert hashes.find_diverged(VOTERS) == ()
    hashes.add(10, N2, 2)
    hashes.add(20, N1, 7)
    assert hashes.find_diverged(VOTERS) == ("n1", "n2")
    assert hashes.find_diverged((N1, ("n2", 4), N3)) == ()
    hashes.add(20, N3, 7)
    assert hashes.find_diverged(VOTERS) == ()


def test_only_the_last_indexes_are_kept() -> None:
    hashes = ReportedHashes(0)
    for index in range(20):
        hashes.add(index, N1, 1)
    assert hashes.take_majority_hash(1, [N1]) is None
    assert hashes.take_majority_hash(19, [N1]) == 1
