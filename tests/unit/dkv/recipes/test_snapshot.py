"""The states of a cache, compared with plain dictionaries."""

import gc
import json
import weakref
from random import Random

from dkv.client import Event
from dkv.recipes._snapshot import CacheEntry, CacheSnapshot, CacheState, CacheTable, StateBuilder


def test_states_match_a_model_and_never_change() -> None:
    rng = Random(1)
    state = CacheState()
    stored = {}
    expected = {}
    history = []
    for revision in range(300):
        before = expected.copy()
        events = []
        for key in rng.choices("abcdefghijklmnopqrst", k=3):
            value = rng.choice([b"0", b"1", b"2", b"", b"invalid", None])
            events.append(Event("delete" if value is None else "put", key.encode(), value))
            stored[key] = value
        stored = {key: value for key, value in stored.items() if value is not None}
        if revision % 10 == 0:
            events = [Event("reset"), *(Event("put", k.encode(), v) for k, v in stored.items())]
            expected = {key: value for key, value in expected.items() if key in stored}
        for event in events:
            if event.kind == "delete":
                expected.pop(event.key.decode(), None)
            elif event.kind == "put" and event.value.isdigit():
                expected[event.key.decode()] = int(event.value)

        builder = StateBuilder(state, b"", int)
        builder.add(events)
        state, change = builder.finish(revision)
        assert set(change.deleted) == before.keys() - expected.keys()
        assert set(change.updated) == {key for key, _ in expected.items() - before.items()}
        invalid_keys = {key for key, value in stored.items() if not value.isdigit()}
        assert set(CacheSnapshot(state.errors, revision)) == invalid_keys
        history.append((change.snapshot, sorted(expected.items())))
    for snapshot, items in history:
        assert list(snapshot.items()) == items
        assert len(snapshot) == len(items)


def test_an_update_copies_few_entries_on_average() -> None:
    table = CacheTable().updated({str(number): CacheEntry(b"", 0) for number in range(10_000)})
    copied = 0
    for number in range(1_000):
        base = table.base
        table = table.updated({str(number): CacheEntry(b"1", 1)})
        copied += len(table.recent if table.base is base else table.base)
    assert copied / 1_000 < 200


def test_chained_errors_do_not_keep_earlier_states_alive() -> None:
    def put(state: CacheState, value: bytes) -> CacheState:
        builder = StateBuilder(state, b"", json.loads)
        builder.add([Event("put", b"a", value)])
        return builder.finish(0)[0]

    state = put(CacheState(), b"invalid")
    first_errors = weakref.ref(state.errors)
    for value in (b"also invalid", b"still invalid"):
        state = put(state, value)
    gc.collect()
    assert first_errors() is None
