"""How the leader compares the state hashes that voters report, to detect diverged replicas.

`ReportedHashes` takes the index of the leader's first entry, and `add` takes a log index, a voter
and that voter's hash at the index.

`take_majority_hash` returns a hash if the leader should append it to the log, so that replicas with
a different hash stop. Voters report after every election, but if they all agree then, no entry is
needed.
"""

from dkv_actors.core.cluster.state_hashes import ReportedHashes

# A voter is identified by its name and its disk id.
N1 = ("n1", 1)
N2 = ("n2", 2)
N3 = ("n3", 3)
VOTERS = (N1, N2, N3)


def test_hash_needs_majority_of_all_voters() -> None:
    hashes = ReportedHashes(1)
    hashes.add(10, N1, 5)
    assert hashes.take_majority_hash(10, VOTERS) is None
    hashes.add(10, N2, 6)
    assert hashes.take_majority_hash(10, VOTERS) is None
    hashes.add(10, N3, 6)
    assert hashes.take_majority_hash(10, VOTERS) == 6


def test_majority_hash_is_returned_once() -> None:
    hashes = ReportedHashes(1)
    for voter in (N1, N2):
        hashes.add(10, voter, 5)
    assert hashes.take_majority_hash(10, VOTERS) == 5
    assert hashes.take_majority_hash(10, VOTERS) is None


def test_hash_at_first_entry_of_term_is_returned_only_on_mismatch() -> None:
    hashes = ReportedHashes(10)
    for voter in (N1, N2):
        hashes.add(10, voter, 5)
    assert hashes.take_majority_hash(10, VOTERS) is None
    hashes.add(10, N3, 6)
    assert hashes.take_majority_hash(10, VOTERS) == 5


def test_duplicate_reports_count_once() -> None:
    hashes = ReportedHashes(1)
    for _ in range(3):
        hashes.add(10, N1, 5)
    assert hashes.take_majority_hash(10, VOTERS) is None


def test_divergence_is_reported_until_majority_agrees_or_voter_is_replaced() -> None:
    hashes = ReportedHashes(1)
    hashes.add(10, N1, 1)
    assert hashes.find_diverged(VOTERS) == ()
    hashes.add(10, N2, 2)
    hashes.add(20, N1, 7)
    assert hashes.find_diverged(VOTERS) == ("n1", "n2")
    assert hashes.find_diverged((N1, ("n2", 4), N3)) == ()
    hashes.add(20, N3, 7)
    assert hashes.find_diverged(VOTERS) == ()


def test_only_recent_indexes_are_kept() -> None:
    hashes = ReportedHashes(0)
    for index in range(20):
        hashes.add(index, N1, 1)
    assert hashes.take_majority_hash(1, [N1]) is None
    assert hashes.take_majority_hash(19, [N1]) == 1
