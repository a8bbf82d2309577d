"""Fixtures: one cluster per module and one browser for all. A test fails on any error in the browser's console."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator

import pytest
from selenium.common.exceptions import WebDriverException
from urllib3.exceptions import HTTPError

from browser import Browser, running_browser
from cluster import Cluster, running_cluster


def pytest_configure() -> None:
    # SIGTERM raises KeyboardInterrupt, so that the fixtures stop the processes that they started.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster() as started:
        yield started


@pytest.fixture(scope="session")
def one_browser() -> Iterator[Browser]:
    with running_browser() as started:
        yield started


@pytest.fixture
def browser(one_browser: Browser) -> Iterator[Browser]:
    yield one_browser
    errors = one_browser.errors()
    # Leave the page, so that its errors do not appear in the next test.
    one_browser.driver.get("about:blank")
    one_browser.console()
    assert not errors, "errors in the browser's console:\n" + "\n".join(errors)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report = yield
    browser = getattr(item, "funcargs", {}).get("browser")
    if report.when == "call" and report.failed and browser is not None:
        # Getting these details fails if the browser itself has crashed.
        with contextlib.suppress(WebDriverException, HTTPError):
            report.sections.append(("page content", browser.driver.current_url + "\n" + browser.find("body").text))
            report.sections.append(("browser console", "\n".join(browser.console())))
    return report
