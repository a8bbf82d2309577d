"""How an app's split, zones, weights and warm-up give each instance its share of the calls.
docs/reference/balancing.md is the specification."""

from __future__ import annotations

from typing import Any, List, Mapping, Sequence

WARMTH_MIN = 0.1
"""The warmth of an instance that has just come into service."""


def weights(
    policy: Mapping[str, Any],
    zone: str,
    instances: Sequence[Mapping[str, Any]],
    warmths: Sequence[float],
) -> List[float]:
    """Returns a number for each instance, to which its share of the calls from ``zone`` is
    proportional. It is 0 for one that gets no calls.

    ``policy`` is the app, and ``instances`` are those in service, as the API's JSON objects.
    ``warmths`` says for each how much of its warm-up has passed, from ``WARMTH_MIN`` to 1."""
    needed = policy.get("own_zone_first") if zone else None

    def near(group: Sequence[int]) -> Sequence[int]:
        if not needed:
            return group
        in_zone = [at for at in group if instances[at]["zone"] == zone]
        return in_zone if sum(instances[at]["state"] == "up" for at in in_zone) >= needed else group

    everyone = range(len(instances))
    warm = [instance["weight"] * warmth for instance, warmth in zip(instances, warmths)]
    result = [0.0] * len(instances)
    for version, percent in policy.get("split", {}).items():
        group = near([at for at in everyone if instances[at]["version"] == version])
        total = sum(warm[at] for at in group)
        warmth = max((warmths[at] for at in group), default=0)
        for at in group:
            result[at] = percent * warmth * warm[at] / total
    if not any(result):
        for at in near(everyone):
            result[at] = warm[at]
    return result
