"""Canvases of any shape with one duplicate in them, and which of their parts run nevertheless.

The same seed makes the same canvas, which is written in Python: as the places of ``conflicts.py``.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random
from typing import NamedTuple

DUPLICATE = "duplicate"
#: How deep they are nested.
DEPTH = 3


@dataclass
class Node:
    """A part or a composition, ``kind`` being the name of the part or of its class.

    Attributes:
        kind: ``chain``, ``chord`` (whose last child is its body), ``group``, or a part's name.
        children: What it is made of; none of a part.
        links: What follows a part besides.
        has_errback: Whether a part has one.
    """

    kind: str
    children: list[Node] = field(default_factory=list)
    links: list[Node] = field(default_factory=list)
    has_errback: bool = False

    def __str__(self) -> str:
        inner = ", ".join(map(str, self.children))
        if self.kind == "chord":
            return f"chord([{', '.join(map(str, self.children[:-1]))}], {self.children[-1]})"
        if self.children:
            return f"{self.kind}({inner})"
        link = f".set(link=[{', '.join(map(str, self.links))}])" if self.links else ""
        return self.kind + link + ".on_error(errback)" * self.has_errback

    def parts(self) -> Iterator[Node]:
        """Those that it consists of, links included."""
        if not self.children:
            yield self
        for node in (*self.children, *self.links):
            yield from node.parts()

    @property
    def is_steady(self) -> bool:
        """Whether Celery runs each part of it once, if all of them are plain tasks.

        A group that is the body of a chord, by its place in a chain or as written, starts what
        follows once per member.
        """
        steps = self.steps()
        is_once = all(
            not before.ends_in_group or (before.kind == "group" and after.kind != "group")
            for before, after in pairwise(steps)
        )
        return is_once and all(node.is_steady for node in (*self.children, *self.links))

    @property
    def ends_in_group(self) -> bool:
        """Whether what comes last are several."""
        if self.kind in ("chain", "chord"):
            return self.children[-1].ends_in_group
        return self.kind == "group"

    def steps(self) -> list[Node]:
        """Those of a chain, whichever chain within it has them; else itself."""
        if self.kind != "chain":
            return [self]
        return [step for child in self.children for step in child.steps()]

    def run(self, ran: set[str], with_errback: set[str], is_followed: bool = False) -> bool:
        """Whether it succeeds if the duplicate does not run.

        Adds the parts that run to ``ran``, and those whose errbacks a chord calls to
        ``with_errback``.
        """
        if self.kind == "chain":
            *others, last = self.children
            are_done = all(node.run(ran, with_errback, True) for node in others)
            return are_done and last.run(ran, with_errback, is_followed)
        if self.kind == "chord":
            *header, body = self.children
            if _run_all(header, ran, with_errback):
                return body.run(ran, with_errback, is_followed)
            if body.has_errback and not is_followed:  # else Celery has made it a chain
                with_errback.add(body.kind)
            return False
        if self.kind == "group":
            return _run_all(self.children, ran, with_errback)
        if self.kind == DUPLICATE:
            return False
        ran.add(self.kind)
        _run_all(self.links, ran, with_errback)
        return True


def _run_all(nodes: list[Node], ran: set[str], with_errback: set[str]) -> bool:
    return False not in [node.run(ran, with_errback) for node in nodes]


class RandomCanvas(NamedTuple):
    """One canvas.

    Attributes:
        text: In Python.
        parts: The names of its parts; one is :data:`DUPLICATE`.
        run: The names of those that run.
        with_errback: The names of those whose errback a chord calls.
        has_errback: Whether the duplicate has one.
    """

    text: str
    parts: frozenset[str]
    run: frozenset[str]
    with_errback: frozenset[str]
    has_errback: bool

    @classmethod
    def of(cls, seed: int) -> RandomCanvas:
        """The one of this seed."""
        random = Random(seed)
        root = _composition(random, DEPTH)
        while not root.is_steady:
            root = _composition(random, DEPTH)
        parts = list(root.parts())
        for number, part in enumerate(parts):
            part.kind = f"part_{number}"
        duplicate = random.choice(parts)
        duplicate.kind = DUPLICATE
        ran: set[str] = set()
        with_errback: set[str] = set()
        root.run(ran, with_errback)
        names = frozenset(part.kind for part in parts)
        return cls(str(root), names, frozenset(ran), frozenset(with_errback), duplicate.has_errback)


def _node(random: Random, depth: int) -> Node:
    if depth and random.random() < 0.5:
        return _composition(random, depth)
    links = [_node(random, depth - 1)] if depth and random.random() < 0.15 else []
    return Node("", links=links, has_errback=random.random() < 0.3)


def _composition(random: Random, depth: int) -> Node:
    kind = random.choice(["group", "chain", "chord"])
    children = [
        _node(random, depth - 1)
        for _ in range(random.choice([2, 3, 3] if kind == "chord" else [2, 2, 3]))
    ]
    return Node(kind, children)
