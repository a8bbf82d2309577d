"""Keeps the list of a worker's shards up to date from a watch, so that a change costs only what it
moves."""

from __future__ import annotations

from dataclasses import replace
from typing import Dict, Iterable, Iterator

from .errors import UnexpectedResponse
from .models import WorkerShard, WorkerView, parse_worker_shard
from .watch import Event


def updated_views(name: str, view: WorkerView, events: Iterable[Event]) -> Iterator[WorkerView]:
    """Applies the ``events`` that follow ``view``, and yields the worker's new view after each
    revision that changes its shards in the set ``name``. If the worker's registration ends, the last
    view is empty."""
    held = {shard.shard: shard for shard in view.shards}
    incoming = {shard.shard: shard for shard in view.incoming}
    shards_by_kind = {"worker": held, "handover": incoming}
    has_changed = False
    for event in events:
        if event.kind == "instance" and event.event == "delete":
            # Later assignments belong to another registration with this id.
            yield replace(view, shards=(), incoming=(), revision=event.revision)
            return
        if event.kind in shards_by_kind and event.set == name:
            _apply(event, shards_by_kind[event.kind])
            has_changed = True
        if has_changed and not event.more:
            has_changed = False
            yield replace(
                view,
                shards=tuple(held.values()),
                incoming=tuple(incoming.values()),
                revision=event.revision,
            )


def _apply(event: Event, shards: Dict[str, WorkerShard]) -> None:
    if event.event == "delete":
        shards.pop(event.shard, None)
        return
    try:
        shards[event.shard] = parse_worker_shard(event.value)
    except (KeyError, TypeError, ValueError) as error:
        raise UnexpectedResponse(f"invalid assignment in a watch: {event.value!r:.200}") from error
