"""The shares of instances against the test vectors that are shared by all implementations."""

from __future__ import annotations

import json
from typing import Any, Dict

import pytest

from roster_client.balancing import weights

from .vectors import PATH

CASES = json.loads(PATH.with_name("balancing.json").read_text(encoding="utf-8"))


@pytest.mark.parametrize("case", CASES, ids=[case["name"] for case in CASES])
def test_shares_match_the_vectors(case: Dict[str, Any]) -> None:
    instances = [it for it in case["instances"] if it["state"] in ("up", "suspect")]
    found = weights(case, case["zone"], instances, [it["warmth"] for it in instances])
    shares = [weight / sum(found) for weight in found]
    assert shares == pytest.approx([it["share"] for it in instances], abs=1e-4)
