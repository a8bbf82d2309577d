"""Sets the order in which pytest runs the tests."""

from __future__ import annotations

from typing import List

import pytest


def pytest_collection_modifyitems(items: List[pytest.Item]) -> None:
    """Starts the slowest test file first, so that a parallel run finishes sooner."""
    items.sort(key=lambda item: item.path.name != "test_tooz_suite.py")
