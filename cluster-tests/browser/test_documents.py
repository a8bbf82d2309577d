"""The documents of apps."""

from __future__ import annotations

from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from browser import Browser
from cluster import Cluster, to

FLOW = to("apps", "pay", "documents", "flow")


def click(browser: Browser, text: str) -> None:
    browser.driver.find_element(By.XPATH, f"//button[text()='{text}']").click()


def replace(browser: Browser, old: str, new: str) -> None:
    """Types into the editor: selects a part of its text, and replaces it."""
    browser.run("const editor = document.querySelector('textarea'); const at = editor.value.indexOf(arguments[0]);"
                "editor.focus(); editor.setSelectionRange(at, at + arguments[0].length)", old)  # fmt: skip
    browser.press(new)


def difference(browser: Browser) -> list[str]:
    browser.until("the difference is shown", lambda: browser.text("dialog .difference"))
    return [line for line in browser.text("dialog .difference").splitlines() if line[0] in "+-"]


def test_the_editor_shows_differences_and_never_overwrites_unseen_changes(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/apps/pay/documents/flow .* status of 412")
    cluster.call("PUT", f"{FLOW}?by=ada", {"qps": 10, "ratio": 1.0})
    browser.open(cluster.base("1"), "documents", "pay")
    assert [row[0::2] for row in browser.rows("Documents of pay")] == [["flow", "ada"]]
    browser.open(cluster.base("1"), "documents", "pay", "flow")

    replace(browser, "10", "20")
    browser.open(cluster.base("1"), "apps", "pay")
    # The unsaved text is still there after a visit to another page.
    browser.open(cluster.base("1"), "documents", "pay", "flow")
    click(browser, "Review and save")
    assert difference(browser) == ['-   "qps": 10,', '+   "qps": 20,']
    cluster.call("PUT", f"{FLOW}?by=bob", {"qps": 15, "ratio": 1.0})
    browser.press(Keys.TAB, Keys.ENTER)
    browser.until("the save is rejected", lambda: "bob changed it at" in browser.text("dialog .problem"))
    browser.press(Keys.ESCAPE)
    browser.until("the page reports the change", lambda: "bob changed it at" in browser.text("main .warning"))

    click(browser, "Review and save")
    assert difference(browser) == ['-   "qps": 15,', '+   "qps": 20,']
    browser.find("dialog button.primary").click()
    browser.until("the new version is listed", lambda: len(browser.rows("Versions of flow")) == 3)
    # The browser's own JSON parser would have changed 1.0 to 1.
    assert str(cluster.get(FLOW)["value"]) == "{'qps': 20, 'ratio': 1.0}"

    browser.driver.find_elements(By.XPATH, "//button[text()='Compare']")[-1].click()
    assert difference(browser) == ['-   "qps": 20,', '+   "qps": 10,']
    click(browser, "Restore this version")
    browser.until("the first version is back", lambda: cluster.get(FLOW)["value"]["qps"] == 10)
    browser.until("the editor shows it", lambda: '"qps": 10' in browser.run("return document.querySelector('textarea').value"))
