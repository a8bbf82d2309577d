"""What only the Go client has."""

from __future__ import annotations

from cluster import Cluster, wait_until
from conftest import Programs, endpoints


def test_a_follower_gets_each_leader_once(cluster: Cluster, programs: Programs) -> None:
    follower, one, other = (programs.driver("go", endpoints(cluster)) for _ in range(3))
    assert follower.ask("follow-leader boss last") == "false"
    one.ask("lead boss one")
    assert follower.answer() == "true one"
    other.begin("lead boss other")
    wait_until("the other one is a candidate", lambda: cluster.get("/v1/elections/boss")["waiting"] == 1)
    one.do("release")
    assert follower.answer() == "true other"
    other.answer()
    other.do("release")
    assert follower.answer() == "false"
    one.ask("lead boss last")
    assert follower.answer() == "ok"


def test_a_drain_waits_until_a_borrowed_list_is_given_back(cluster: Cluster, programs: Programs) -> None:
    service = programs.driver("go", endpoints(cluster)).do("register pay a 80")
    caller = programs.driver("go", endpoints(cluster)).do("follow pay")
    wait_until("all nodes know their subscribers", lambda: not cluster.get("/v1/apps/pay/subscribers")["unanswered_nodes"])
    caller.do("borrow")
    assert service.ask("drain 1") == "false 1"
    caller.do("call-ended")
    assert service.ask("drain 30") == "true 0"
