"""The dashboard of a cluster that requires tokens."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from browser import Browser
from cluster import Cluster, SecuredCluster, running_cluster, to


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(SecuredCluster) as started:
        yield started


def create_token(cluster: Cluster, name: str, *grants: str) -> str:
    secret = f"rst_{name}_{'x' * 43}"
    cluster.call("PUT", to("tokens", name), {"grants": grants, "sha256": hashlib.sha256(secret.encode()).hexdigest()})
    return secret


def sign_in(browser: Browser, token: str) -> None:
    browser.until("the page asks for a token", lambda: browser.text("dialog h2") == "Sign in")
    field = browser.find("#field-token")
    field.clear()
    field.send_keys(token, Keys.ENTER)


def click(browser: Browser, text: str) -> None:
    browser.driver.find_element(By.XPATH, f"//button[text()='{text}']").click()


def test_the_page_asks_for_a_token_and_does_what_it_permits(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/.* status of 40[13]")
    cluster.register("pay", "pay-1")
    cluster.register("cart", "cart-1")
    reader = create_token(cluster, "reader", "read pay")
    browser.driver.get(f"{cluster.base('1')}/ui/#/apps/pay")
    sign_in(browser, "rst_reader_wrong")
    browser.until("the wrong token is rejected", lambda: "not valid" in browser.text("dialog .problem"))
    sign_in(browser, reader)
    browser.until("the instance is shown", lambda: browser.row("Instances of pay", "pay-1"))
    actions = browser.find("[aria-label='Actions for pay-1']")
    assert not actions.is_enabled() and "operate pay" in actions.get_attribute("title")
    browser.open(cluster.base("1"), "apps")
    assert [row[0] for row in browser.rows("Apps")] == ["pay"]
    for page in ((), ("hosts",)):
        browser.open(cluster.base("1"), *page)
        assert 'Shown only with the grant "read *"' in browser.text()
    browser.open(cluster.base("1"), "cluster")
    browser.until("the nodes are shown", lambda: len(browser.rows("Nodes")) == 3)
    for change in ("Actions for node 2", "Change the number of voters"):
        opener = browser.find(f"[aria-label='{change}']")
        assert not opener.is_enabled() and "admin *" in opener.get_attribute("title")

    # When the token in use is deleted, the open page loses its watch and asks for another token.
    browser.open(cluster.base("1"), "apps", "pay")
    cluster.call("DELETE", to("tokens", "reader"))
    sign_in(browser, create_token(cluster, "root", "admin *"))
    browser.until("the instance is shown again", lambda: browser.row("Instances of pay", "pay-1"))

    browser.open(cluster.base("1"), "cluster")
    click(browser, "Create a token")
    browser.press("ci", Keys.TAB, "join pay-*, read *", Keys.ENTER)
    created = browser.until("the new token is shown", lambda: browser.text("#new-token"))
    browser.press(Keys.ESCAPE)
    browser.until("the new token is listed", lambda: browser.row("Tokens", "ci"))
    click(browser, "Sign out root")
    sign_in(browser, created)
    browser.until("the new token is in use", lambda: "Sign out ci" in browser.text("#nav"))
    assert cluster.get(to("tokens", "ci"))["grants"] == ["join pay-*", "read *"]
