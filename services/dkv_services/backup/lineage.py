"""Which positions in a Raft log belong to the same history.

Every object names the term and the log index at which it was read. An empty object, a *link*,
records which term a term continues, and from where:

    CLUSTER/term-FIRST_INDEX-TERM-PARENT

The links form a tree, and a history is a path in it. A link is stored before any object of its
term. Its name depends only on the cluster's log, so all agents of a cluster store the same links.
"""

import math
import re
from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

from dkv_actors.core.kv.terms import unpack_terms

_NAME = re.compile(r"((?:[0-9a-f]{2})+)/term-([0-9]{16})-([0-9a-f]+)-([0-9a-f]+)")


class TermLink(NamedTuple):
    """States that in a cluster's log, `term` follows `parent` and starts at `first_index`."""

    cluster: bytes
    first_index: int
    term: str
    parent: str

    @property
    def name(self) -> str:
        """The object's name, relative to the repository's URL."""
        return f"{self.cluster.hex()}/term-{self.first_index:016}-{self.term}-{self.parent}"


def parse_link(name: str) -> TermLink | None:
    """Return the link with this name, or None if it is not the name of a link."""
    match = _NAME.fullmatch(name)
    return TermLink(bytes.fromhex(match[1]), int(match[2]), match[3], match[4]) if match else None


class Lineage:
    """A term, and the parts of earlier terms that lead to it.

    Args:
        term: The id of the last term.
        links: The known links, including those of other histories.

    Attributes:
        term: The id of the last term.
        links: The links that lead to it, newest first.
    """

    def __init__(self, term: str, links: Iterable[TermLink]) -> None:
        self.term = term
        self.links: list[TermLink] = []
        self._end_by_term = {term: math.inf}
        link_by_term = {link.term: link for link in links}
        while link := link_by_term.pop(term, None):
            self.links.append(link)
            term = link.parent
            self._end_by_term.setdefault(term, link.first_index)

    def contains(self, term: str, log_index: int) -> bool:
        """Return whether a position is part of this history."""
        return log_index < self._end_by_term.get(term, 0)


def cluster_lineage(cluster: bytes, packed_terms: bytes) -> Lineage:
    """Return the history of a running cluster, as far as its recent terms show it."""
    terms = unpack_terms(packed_terms)
    links = [TermLink(cluster, new.first_index, new.id, old.id) for old, new in pairwise(terms)]
    return Lineage(terms[-1].id, links)
