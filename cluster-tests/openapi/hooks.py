"""Hooks for schemathesis, which generates requests from the OpenAPI document. They make the requests name existing
objects, shorten their ``wait`` parameters, and add support for MessagePack."""

from __future__ import annotations

import os
import re
from typing import Any

import msgpack
import schemathesis

# Names created by `conformance.py`, so that requests reach existing objects too.
THERE = {
    "app": ("pay", "fetchers"),
    "id": ("a", "f1"),
    "set": ("main", "main"),
    "session": tuple(os.environ["SESSIONS"].split(",")),
}

# Value that replaces the `wait` parameter of generated requests, so that they do not block for long.
SHORT = "20ms"

DURATION = re.compile(r"\s*([0-9]+\s*[a-z]+\s*)+")


@schemathesis.hook
def map_path_parameters(context: schemathesis.HookContext, path_parameters: dict[str, Any]) -> dict[str, Any]:
    """Replaces about two thirds of the randomly generated path parameters by the names of existing objects."""
    for name, there in THERE.items():
        value = (path_parameters or {}).get(name)
        if isinstance(value, str) and len(value) % 3 != 2 and value not in (".", ".."):
            path_parameters[name] = there[len(value) % 3]
    return path_parameters


@schemathesis.hook
def before_call(context: schemathesis.HookContext, case: schemathesis.Case, kwargs: dict[str, Any]) -> None:
    """Shortens the ``wait`` parameter of each request, so that the test does not block for long."""
    query = case.query or {}
    if is_duration(query.get("wait")) or ("index" in query and "wait" not in query):
        query["wait"] = SHORT
    if isinstance(case.body, dict) and is_duration(case.body.get("wait")):
        case.body["wait"] = SHORT


def is_duration(value: Any) -> bool:
    return isinstance(value, str) and DURATION.fullmatch(value) is not None


@schemathesis.serializer("application/msgpack")
def to_msgpack(context: schemathesis.SerializationContext, value: Any) -> bytes:
    return msgpack.packb(value)


@schemathesis.deserializer("application/msgpack")
def from_msgpack(context: schemathesis.DeserializationContext, response: schemathesis.Response) -> Any:
    return msgpack.unpackb(response.content)
