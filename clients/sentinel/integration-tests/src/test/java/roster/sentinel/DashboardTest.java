package roster.sentinel;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static roster.sentinel.DashboardProcess.authorityRule;
import static roster.sentinel.TestCluster.eventually;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.MethodOrderer.OrderAnnotation;
import org.junit.jupiter.api.Order;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestMethodOrder;
import roster.client.Nodes;

/**
 * Tests two dashboards and three services of one app with unmodified transports. Each test continues from the state
 * that the previous one left.
 */
@TestMethodOrder(OrderAnnotation.class)
class DashboardTest {
    private static TestCluster cluster;
    private static List<SampleProcess> services;
    /** Connects the first dashboard to the nodes, until a test closes it. */
    private static Proxy proxy;
    private static DashboardProcess first;
    private static DashboardProcess second;
    /** Time in ms of the first whole second after test 5 killed a service. */
    private static long twoMachinesSince;
    /** Completes when a dashboard shows the service "it/other", which test 5 starts and stops, as unhealthy. */
    private static CompletableFuture<Void> successorIsUnhealthy;

    @BeforeAll
    static void start() throws Exception {
        cluster = new TestCluster();
        // Each service sends its heartbeats to a different node.
        services = List.of(
            SampleProcess.unmodified("shop", cluster.addresses.get(0)),
            SampleProcess.unmodified("shop", cluster.addresses.get(1)),
            SampleProcess.unmodified("shop", cluster.addresses.get(2)));
        proxy = new Proxy(cluster.addresses);
        // The first dashboard must reach the nodes only through the proxy. So it gets a token, although the nodes need
        // none: a dashboard with a token but without TLS does not discover the nodes' own addresses.
        Path token = Files.writeString(Path.of("target", "unused-token"), "rst_unused_token");
        first = new DashboardProcess(proxy.url(), Map.of("ROSTER_TOKEN_FILE", token.toAbsolutePath().toString()));
        second = new DashboardProcess(cluster.nodes());
        first.awaitMachines("shop", 3);
        second.awaitMachines("shop", 3);
    }

    @AfterAll
    static void stop() throws Exception {
        for (AutoCloseable process : new AutoCloseable[] {proxy, first, second}) {
            if (process != null) {
                process.close();
            }
        }
        if (services != null) {
            for (SampleProcess service : services) {
                service.close();
            }
        }
        if (cluster != null) {
            cluster.close();
        }
    }

    @Test
    @Order(1)
    void two_people_add_the_first_rules_at_the_same_moment_and_those_of_the_machine_stay() throws Exception {
        SampleProcess machine = services.get(0);
        String rule = "[{\"resource\":\"old\",\"limitApp\":\"x\",\"strategy\":1}]";
        machine.command("setRules?type=authority&data=" + Nodes.encode(rule));
        CompletableFuture<JSONObject> other = CompletableFuture.supplyAsync(() -> {
            try {
                return second.call("POST", "/authority/rule", authorityRule(machine, "b+c 100%", "x"));
            } catch (Exception e) {
                throw new IllegalStateException(e);
            }
        });
        assertEquals(0, first.call("POST", "/authority/rule", authorityRule(machine, "a", "x")).getIntValue("code"));
        assertEquals(0, other.join().getIntValue("code"));
        for (SampleProcess service : services) {
            // The long timeout is needed because the dashboard may wait up to 15 s for a heartbeat before it sends
            // rules, to verify that the address still belongs to this service.
            eventually("all rules on " + service.id(), Duration.ofSeconds(40), () -> {
                String rules = service.command("getRules?type=authority");
                return rules.contains("\"old\"") && rules.contains("\"a\"") && rules.contains("\"b+c 100%\"");
            });
        }
    }

    @Test
    @Order(2)
    void a_page_that_shows_an_old_version_of_a_rule_cannot_overwrite_the_new_one() throws Exception {
        SampleProcess machine = services.get(0);
        JSONObject seen = first.authorityRules(machine).getJSONObject(0);
        String resource = seen.getJSONObject("rule").getString("resource");
        Object id = seen.get("id");
        assertEquals(id, second.authorityRules(machine).getJSONObject(0).get("id"));

        String path = "/authority/rule/" + id;
        assertEquals(0, second.call("PUT", path, authorityRule(machine, resource, "newer")).getIntValue("code"));
        JSONObject rejection = first.call("PUT", path, authorityRule(machine, resource, "older"));
        assertEquals(-1, rejection.getIntValue("code"));
        assertTrue(rejection.getString("msg").startsWith("Roster: this rule was changed"), rejection.toString());
        assertEquals("newer", first.authorityRules(machine).getJSONObject(0).getJSONObject("rule").get("limitApp"));
    }

    @Test
    @Order(3)
    void a_restarted_service_gets_its_rules_back() throws Exception {
        SampleProcess service = services.get(1);
        service.restart();
        eventually("the rules are back", Duration.ofSeconds(30),
            () -> JSON.parseArray(service.command("getRules?type=authority")).size() == 3);
    }

    @Test
    @Order(3)
    void a_rule_for_a_pattern_stays_one_when_its_limit_is_changed_and_wins_over_the_code_of_a_service()
        throws Exception {
        SampleProcess service = services.get(0);
        service.loadRules("flow", "[{'resource':'hel.*','regex':true,'count':3}]");
        // The first change saves the machine's rule, and the second one changes the saved rule.
        for (int limit : List.of(4, 5)) {
            // A dashboard finds a rule by its id once its watch has delivered the last change.
            eventually("the limit is changed", Duration.ofSeconds(40), () -> {
                Object id = first.call("GET", "/v1/flow/rules?app=shop&ip=127.0.0.1&port=" + service.port, null)
                    .getJSONArray("data").getJSONObject(0).get("id");
                return first.call("PUT", "/v1/flow/save.json?id=" + id + "&count=" + limit, null)
                    .getBooleanValue("success");
            });
            JSONObject saved = cluster.get("/v1/apps/shop/documents/flow").getJSONArray("value").getJSONObject(0);
            assertTrue(saved.getBooleanValue("regex"), saved.toString());
            assertEquals(limit, saved.getIntValue("threshold"));
        }
        Callable<Boolean> hasRule = () -> {
            JSONObject rule = JSON.parseArray(service.command("getRules?type=flow")).getJSONObject(0);
            return rule.getBooleanValue("regex") && rule.getIntValue("count") == 5;
        };
        eventually("the machine gets the rule", Duration.ofSeconds(40), hasRule);

        // This is all that a dashboard sees of a restart between two of its polls.
        service.loadRules("flow", "[{'resource':'hel.*','regex':true,'count':3}]");
        eventually("the saved rule is back", Duration.ofSeconds(40), hasRule);
    }

    @Test
    @Order(4)
    void a_broken_document_is_explained_and_an_earlier_version_restored() throws Exception {
        cluster.putDocument("shop", "authority", "[{\"resource\":\"checkout\"}]");
        eventually("the page names the field", Duration.ofSeconds(10), () -> first.call("GET",
            "/authority/rules?app=shop&ip=127.0.0.1&port=" + services.get(0).port, null)
            .getString("msg").contains("authority rule 1 has no \"limitApp\""));
        // The page must load roster.js, which displays this error. Sentinel's own scripts show only an empty list.
        assertTrue(first.send("GET", "/index.htm", null).body().contains("<script src=\"./roster.js\">"));
        assertEquals(3, JSON.parseArray(services.get(0).command("getRules?type=authority")).size());

        List<String> revisions = first.call("GET", "/roster/history?app=shop", null).getJSONArray("data").stream()
            .map(JSONObject.class::cast).filter(change -> change.getString("kind").equals("authority"))
            .map(change -> change.getString("revision")).toList();
        String restore = "/roster/restore?app=shop&kind=authority&revision=" + revisions.get(1) + "&replaces=";
        // A page that was loaded before the last change has not shown what the restore would replace.
        JSONObject rejection = first.call("POST", restore + revisions.get(1), null);
        assertTrue(rejection.getString("msg").startsWith("Roster: nothing was restored"), rejection.toString());
        assertEquals(0, first.call("POST", restore + revisions.get(0), null).getIntValue("code"));
        assertEquals(3, second.authorityRules(services.get(0)).size());
    }

    @Test
    @Order(4)
    void an_evicted_dashboard_joins_again_and_no_call_is_counted_twice() throws Exception {
        assertEquals(200, cluster.client().send("DELETE", second.instance(), 5_000).status);
        long evicted = System.currentTimeMillis() / 1000 * 1000;
        eventually("it is registered again", Duration.ofSeconds(30),
            () -> cluster.get(second.instance()).containsKey("incarnation"));
        awaitChart(services, evicted - 15_000, evicted + 1_000);
    }

    @Test
    @Order(4)
    void the_dashboards_report_what_polling_each_machine_costs() throws Exception {
        String set = "/v1/shard-sets/sentinel-dashboard-workers";
        assertEquals("reported", cluster.get(set).getString("cost"));
        // Without reports, each machine costs 1.
        eventually("the responses count", Duration.ofSeconds(60),
            () -> cluster.get(set).getDoubleValue("total_cost") > services.size());
    }

    /** Waits until the second dashboard shows exactly the calls that the machines have logged between two times. */
    private static void awaitChart(List<SampleProcess> machines, long fromMs, long toMs) throws Exception {
        Map<Long, Long> logged = new TreeMap<>();
        for (SampleProcess service : machines) {
            eventually("the machine logs the last second", Duration.ofSeconds(60),
                () -> !service.calls(toMs, toMs + 60_000).isEmpty());
            service.calls(fromMs, toMs).forEach((second, calls) -> logged.merge(second, calls, Long::sum));
        }
        assertFalse(logged.isEmpty());
        eventually("the chart shows " + logged, Duration.ofSeconds(60),
            () -> logged.equals(second.chart(machines.get(0), fromMs, toMs)));
    }

    @Test
    @Order(5)
    void another_app_at_the_address_of_a_dead_machine_does_not_get_its_rules() throws Exception {
        SampleProcess dead = services.get(2);
        dead.kill();
        twoMachinesSince = System.currentTimeMillis() / 1000 * 1000 + 1000;
        try (SampleProcess successor = dead.successor("it/other", cluster.addresses.get(2))) {
            assertEquals(0, first.call("POST", "/authority/rule", authorityRule(services.get(0), "d", "x"))
                .getIntValue("code"));
            first.awaitMachines("it/other", 1);
            first.awaitMachines("shop", 2);
            assertEquals("[]", successor.command("getRules?type=authority"));
        }
        successorIsUnhealthy = CompletableFuture.runAsync(DashboardTest::awaitUnhealthySuccessor);
    }

    @Test
    @Order(6)
    void a_machine_whose_only_node_died_stays_healthy_and_gets_its_rules_when_another_dashboard_starts()
        throws Exception {
        cluster.kill(0);
        DashboardProcess third = new DashboardProcess(cluster.nodes());
        eventually("a dashboard vouches for the machine", TestCluster.TTL.multipliedBy(2), () -> {
            for (DashboardProcess dashboard : List.of(first, second)) {
                List<JSONObject> machines = dashboard.machineRecords("shop");
                assertEquals(2, machines.size());
                assertTrue(machines.stream().allMatch(machine -> machine.getBooleanValue("healthy")), "" + machines);
            }
            return cluster.get("/v1/apps/shop/instances?heartbeats=true").getJSONArray("instances").stream()
                .anyMatch(machine -> ((JSONObject) machine).getBooleanValue("observed"));
        });
        third.awaitMachines("shop", 2);
        SampleProcess silent = services.get(0);
        assertEquals(0, third.call("POST", "/authority/rule", authorityRule(silent, "e", "x")).getIntValue("code"));
        eventually("the machine gets the rule", Duration.ofSeconds(15),
            () -> silent.command("getRules?type=authority").contains("\"e\""));

        // A dashboard stops polling when another process registers with its address.
        String rival = "{\"ip\":\"127.0.0.1\",\"ttl\":\"3s\",\"metadata\":{\"key\":\"other\",\"path\":\"\"}}";
        cluster.client().send("PUT", second.instance() + "?takeover=true", 5_000, "application/json", rival);
        eventually("the dashboard logs this", Duration.ofSeconds(60), () -> second.log().contains("has stopped polling machines"));
        second.close();
        second = third;
    }

    @Test
    @Order(7)
    void charts_stay_complete_when_a_dashboard_reaches_no_node() throws Exception {
        long lost = System.currentTimeMillis() / 1000 * 1000;
        proxy.close();
        // Check the chart from before test 6 on, so that it also covers that test's change of dashboards.
        long from = twoMachinesSince;
        long to = lost + 19_000;
        Map<Long, Long> logged = new TreeMap<>();
        Thread.sleep(Math.max(0, to + 2_000 - System.currentTimeMillis()));
        for (SampleProcess service : services.subList(0, 2)) {
            eventually("the machine logs the last second", Duration.ofSeconds(30),
                () -> !service.calls(to, to + 30_000).isEmpty());
            Map<Long, Long> seconds = service.calls(from, to);
            assertTrue(seconds.size() >= 40, seconds.toString());
            seconds.forEach((second, calls) -> logged.merge(second, calls, Long::sum));
        }
        for (DashboardProcess dashboard : List.of(second, first)) {
            eventually("the chart shows the calls of both machines", Duration.ofSeconds(60), () -> {
                Map<Long, Long> chart = new TreeMap<>(dashboard.chart(services.get(0), from, to));
                if (!chart.equals(logged)) {
                    throw new IllegalStateException("logged: " + logged + ", shown: " + chart);
                }
                return true;
            });
        }
        first.close();
        // Wait longer than the TTL, then check that neither machine was evicted. That requires the second dashboard to
        // take over the first one's machines, and to send heartbeats on their behalf.
        Thread.sleep(Math.max(0, lost + TestCluster.TTL.plusSeconds(2).toMillis() - System.currentTimeMillis()));
        assertEquals(2, second.machines("shop").size());
    }

    private static void awaitUnhealthySuccessor() {
        try {
            eventually("the successor is unhealthy", TestCluster.TTL.multipliedBy(2), () ->
                second.machineRecords("it/other").stream().anyMatch(machine -> !machine.getBooleanValue("healthy")));
        } catch (InterruptedException e) {
            throw new IllegalStateException(e);
        }
    }

    @Test
    @Order(8)
    void a_machine_that_fell_silent_was_shown_as_unhealthy_before_it_was_removed() {
        successorIsUnhealthy.join();
    }

    @Test
    @Order(9)
    void a_dashboard_without_any_node_shows_what_it_knew_and_saves_nothing() throws Exception {
        List<Integer> known = second.machines("shop");
        cluster.kill(1);
        cluster.kill(2);
        long lost = System.currentTimeMillis() / 1000 * 1000;
        assertEquals(known, second.machines("shop"));
        assertEquals(5, second.authorityRules(services.get(0)).size());
        JSONObject rejection = second.call("POST", "/authority/rule", authorityRule(services.get(0), "late", "x"));
        String message = rejection.getString("msg");
        assertTrue(message.startsWith("Roster: nothing was saved: no response from http://"), message);
        assertFalse(message.contains("Exception"), message);
        rejection = second.call("POST", "/app/shop/machine/remove.json?ip=127.0.0.1&port=" + known.get(0), null);
        assertTrue(rejection.getString("msg").startsWith("Roster: no response from http://"), rejection.toString());
        eventually("pages say how old the state is", Duration.ofSeconds(30), () -> second
            .send("GET", "/app/shop/machines.json", null).headers().firstValue("Roster-Silent-Since").isPresent());
        // The dashboard continues polling after its TTL has passed.
        awaitChart(services.subList(0, 2), lost + 3_000, lost + 6_000);
    }
}
