"""The key-value store, and named checks."""

from __future__ import annotations

import base64

from selenium.webdriver.common.keys import Keys

from browser import Browser
from cluster import Cluster, to


def test_a_key_is_listed_followed_edited_and_deleted(browser: Browser, cluster: Cluster) -> None:
    path = to("keys", "pay/<b>limits")
    browser.open(cluster.base("1"), "keys")
    cluster.call("PUT", path, {"calls": 1})
    browser.until("the key is listed", lambda: [row[:2] for row in browser.rows("Keys")] == [["pay/<b>limits", "12"]])

    browser.open(cluster.base("1"), "keys", "pay/<b>limits")
    cluster.call("PUT", path + "?flags=7", {"calls": 2})
    browser.until("the new value is shown", lambda: browser.text("pre") == '{"calls": 2}')

    browser.run("document.querySelector('main button').click()")
    browser.until("the dialog is open", lambda: browser.text("dialog h2") == "Edit this key")
    browser.run("document.querySelector('dialog textarea').value = ' two\\nlines '")
    browser.run("document.querySelector('dialog [type=submit]').focus()")
    browser.press(Keys.ENTER)
    browser.until("the dialog is closed", lambda: not browser.text("dialog"))
    stored = cluster.get(path)
    assert (base64.b64decode(stored["value"]), stored["flags"]) == (b" two\nlines ", "7")

    browser.until("the page has the change", lambda: "lines" in browser.text("pre"))
    browser.run("document.querySelector('main button.danger').click()")
    browser.run("document.querySelector('dialog [type=submit]').click()")
    browser.until("the key is gone", lambda: "does not exist" in browser.text("main"))


def test_an_instance_shows_each_check(browser: Browser, cluster: Cluster) -> None:
    cluster.register("checked", "a", checks=[{"id": "disk", "status": "warning", "output": "91 % full"}, {"id": "http", "status": "passing"}])
    browser.open(cluster.base("1"), "apps", "checked", "a")
    cells = "return [...document.querySelectorAll('[aria-label=Checks] > *')].map((cell) => cell.textContent.trim())"
    browser.until("the checks are shown", lambda: browser.run(cells) == ["disk", "warning 91 % full", "http", "passing"])
