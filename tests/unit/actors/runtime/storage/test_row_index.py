"""The in-memory record of the rows in state.db."""

from random import Random

import pytest

from dkv._limits import INT_MAX
from dkv_actors.runtime.storage import row_index


def test_index_matches_a_dictionary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_index, "_BLOCK_ROWS", 4)
    rng = Random(1)
    index = row_index.RowIndex()
    model: dict[int, int] = {}
    for step in range(1, 800):
        # The index grows for 100 steps, and then shrinks for as many.
        if model and rng.random() < (0.4 if step // 100 % 2 else 0.05):
            row_ids = sorted(rng.sample(list(model), min(rng.choice((1, 1, 12)), len(model))))
            index.remove(row_ids)
            model = {row_id: size for row_id, size in model.items() if row_id not in row_ids}
        else:
            model[step] = rng.randint(1, 9)
            index.append(step, model[step])
        after, through = (step - rng.randrange(150) for _ in range(2))
        ids = [row_id for row_id in model if after < row_id <= through]
        sizes = [model[row_id] for row_id in ids]
        assert index.size(after) == model.get(after, 0)
        assert index.select(after, through, INT_MAX) == ids
        assert index.select(after, through, sum(sizes[:6])) == ids[:6]
        assert index.total_size(after, through, 1, 90) == min(sum(sizes) + len(ids), 90)
        assert len(index._ids) <= len(model) // 2 + 1, "blocks stay half full"
