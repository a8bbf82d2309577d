"""Controls the browser and reads the dashboard's pages."""

from __future__ import annotations

import contextlib
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from typing import Any, TypeVar
from urllib.parse import quote

from selenium.common.exceptions import StaleElementReferenceException, TimeoutException
from selenium.webdriver import ActionChains, Chrome, ChromeOptions, ChromeService
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait

from cluster import TIMEOUT

T = TypeVar("T")

# Console errors that all tests ignore: nodes respond with 503 while there is no leader, which can
# happen on a busy machine. The page then retries.
ALWAYS_ALLOWED = re.compile(r"/v1/.* status of 503")

ROWS = """
return [...document.querySelectorAll('table')].filter(table => table.caption.textContent === arguments[0])
    .flatMap(table => [...table.tBodies[0].rows].map(row => [...row.cells].filter(cell => !cell.matches('.check')).map(cell => cell.textContent.trim())))
"""
STATS = """
return Object.fromEntries([...document.querySelectorAll('main .stat')].map(stat => [
    stat.querySelector('dt').textContent, stat.querySelector('dd').textContent]))
"""
TEXT = "return document.querySelector(arguments[0])?.textContent ?? ''"


class Browser:
    """A headless browser with one page."""

    def __init__(self, driver: Chrome) -> None:
        self.driver = driver
        self._allowed: list[re.Pattern[str]] = []

    def open(self, base: str, *parts: str, query: str = "") -> None:
        """Opens a page of the dashboard. `parts` are the path segments after `#/` in its URL."""
        address = "#/" + "/".join(quote(part, safe="") for part in parts) + query
        here = self.driver.current_url
        if here.startswith(f"{base}/ui/") and not here.endswith(address):
            # Change only the URL fragment, without a reload. Empty the page first, so that the test does not find old
            # content.
            self.run("document.getElementById('main').replaceChildren(); location.hash = arguments[0]", address)
        else:
            self.driver.get("about:blank")
            self.driver.get(f"{base}/ui/{address}")
        self.until("the page is open", lambda: self.run("return !!document.querySelector('main .body:not([aria-busy])')"))
        self.run("window.neverReloaded = true")

    def was_never_reloaded(self) -> bool:
        return self.run("return window.neverReloaded === true")

    def run(self, script: str, *arguments: Any) -> Any:
        return self.driver.execute_script(script, *arguments)

    def until(self, what: str, condition: Callable[[], T], timeout: float = TIMEOUT) -> T:
        """Polls the condition until it is truthy, and returns its value. `what` names the condition in errors."""
        waiting = WebDriverWait(self.driver, timeout, poll_frequency=0.1, ignored_exceptions=[StaleElementReferenceException])
        try:
            return waiting.until(lambda _: condition())
        except TimeoutException:
            raise AssertionError(f"timed out after {timeout:.0f} seconds waiting until {what}") from None

    def rows(self, table: str) -> list[list[str]]:
        """Returns the cells of the table with this caption."""
        return self.run(ROWS, table)

    def row(self, table: str, begin: str) -> list[str] | None:
        """Returns the row whose first cell has this text."""
        return next((row for row in self.rows(table) if row[0] == begin), None)

    def stats(self) -> dict[str, str]:
        """Returns the page's stats (labelled values) by caption."""
        return self.run(STATS)

    def text(self, selector: str = "main") -> str:
        return self.run(TEXT, selector)

    def find(self, selector: str) -> Any:
        return self.driver.find_element(By.CSS_SELECTOR, selector)

    def press(self, *keys: str) -> None:
        """Types keys into the focused element."""
        ActionChains(self.driver).send_keys(*keys).perform()

    def focused(self) -> str:
        """Returns the accessible name of the focused element, or its id."""
        return self.run("const on = document.activeElement; return on.getAttribute('aria-label') || on.id || on.textContent")

    @contextlib.contextmanager
    def width(self, width: int) -> Iterator[None]:
        """Emulates a window or a phone of this width in pixels."""
        size = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        try:
            yield
        finally:
            self.driver.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})

    @contextlib.contextmanager
    def colour_scheme(self, scheme: str) -> Iterator[None]:
        """Emulates a system with the colour scheme `light` or `dark`."""
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})
        try:
            yield
        finally:
            self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": []})

    @contextlib.contextmanager
    def script_before_pages(self, source: str) -> Iterator[None]:
        """Runs a script in each page that is loaded, before the page's own scripts."""
        script = self.driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": source})
        try:
            yield
        finally:
            self.driver.execute_cdp_cmd("Page.removeScriptToEvaluateOnNewDocument", script)

    def elements(self) -> int:
        return self.run("return document.getElementsByTagName('*').length")

    def allow(self, pattern: str) -> None:
        """Allows console errors that this test causes on purpose. The pattern also covers the stale read with which a
        page retries a request while there is no leader."""
        self._allowed.append(re.compile(pattern))

    def console(self) -> list[str]:
        """Returns the console messages since the last call."""
        return [f"{entry['level']} {entry['source']}: {entry['message']}" for entry in self.driver.get_log("browser")]

    def errors(self) -> list[str]:
        """Returns the console errors since the last call, except those that match `ALWAYS_ALLOWED` or a pattern
        passed to `allow`. Then forgets those patterns."""
        allowed = [ALWAYS_ALLOWED, *self._allowed]
        self._allowed = []
        severe = [line for line in self.console() if line.startswith("SEVERE") or "Content Security Policy" in line]
        return [line for line in severe if not any(pattern.search(line.replace("?consistency=stale ", " ")) for pattern in allowed)]


@contextlib.contextmanager
def running_browser(width: int = 1280, height: int = 800) -> Iterator[Browser]:
    profile = tempfile.mkdtemp(prefix="browser-")
    options = ChromeOptions()
    options.binary_location = shutil.which("chromium") or "chromium"
    for argument in (
        "--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--hide-scrollbars",
        f"--user-data-dir={profile}", f"--window-size={width},{height}",
    ):  # fmt: skip
        options.add_argument(argument)
    # Secured clusters have their own CA, which the browser does not know.
    options.accept_insecure_certs = True
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    driver = Chrome(options=options, service=ChromeService(shutil.which("chromedriver")))
    try:
        yield Browser(driver)
    finally:
        driver.quit()
        shutil.rmtree(profile, ignore_errors=True)
