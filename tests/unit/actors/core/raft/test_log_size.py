"""`LogSize`, which tracks the log's size in segments of about 1 MiB of consecutive entries.

`trim_index_for` takes a size limit and the highest index that may be trimmed, and returns the index
through which to trim.
"""

from dkv._limits import MIB
from dkv_actors.core.raft.log_size import LogSize


def build_log_size(entry_count: int, entry_bytes: int) -> LogSize:
    log_size = LogSize()
    for index in range(1, entry_count + 1):
        log_size.add(index, entry_bytes)
    return log_size


def test_small_entries_share_a_segment() -> None:
    log_size = build_log_size(4_096, 1_024)
    assert [segment.last_index for segment in log_size.segments] == [1_024, 2_048, 3_072, 4_096]
    assert log_size.bytes == 4 * MIB


def test_trim_index_brings_log_within_byte_limit() -> None:
    log_size = build_log_size(10, MIB)
    assert [log_size.trim_index_for(n * MIB, 10) for n in (11, 10, 9, 3)] == [0, 0, 1, 7]
    assert log_size.trim_index_for(3 * MIB, 5) == 5


def test_truncated_entries_no_longer_count() -> None:
    log_size = build_log_size(10, MIB // 2)
    # Delete the entries from index 6 on. The second argument is their total size.
    log_size.truncate(6, 5 * MIB // 2)
    assert (log_size.bytes, log_size.trim_index_for(0, 10)) == (5 * MIB // 2, 5)


def test_trimmed_entries_no_longer_count() -> None:
    log_size = build_log_size(10, MIB)
    log_size.trim(6)
    assert (log_size.bytes, log_size.trim_index_for(3 * MIB, 10)) == (4 * MIB, 7)
    log_size.trim(10)
    assert (log_size.bytes, log_size.trim_index_for(0, 10)) == (0, 0)
