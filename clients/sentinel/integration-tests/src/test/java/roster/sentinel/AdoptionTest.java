package roster.sentinel;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static roster.sentinel.DashboardProcess.authorityRule;
import static roster.sentinel.TestCluster.eventually;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.MethodOrderer.OrderAnnotation;
import org.junit.jupiter.api.Order;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestMethodOrder;
import roster.client.Nodes;

/**
 * Tests a migration of services that have rules of their own. Each test continues from the state that the previous one
 * left.
 */
@TestMethodOrder(OrderAnnotation.class)
class AdoptionTest {
    private static final Duration LIMIT = Duration.ofSeconds(90);
    /** Port of a machine of the app "cart" that is registered but does not respond. */
    private static final int SILENT_PORT = 9;

    private static final List<AutoCloseable> processes = new ArrayList<>();
    private static final List<DashboardProcess> dashboards = new ArrayList<>();
    private static TestCluster cluster;
    private static Nodes nodes;
    private static SampleProcess first;
    private static SampleProcess second;
    /** A machine of the same app that reads its rules from Roster, with the jar roster-sentinel. */
    private static SampleProcess withJar;
    /** A machine of the same app whose own heartbeats reach no node. It appears when a test sends some for it. */
    private static SampleProcess late;
    /** A machine of an app that has no room for more documents at first. */
    private static SampleProcess cart;
    private static ScheduledExecutorService silentHeartbeats;

    @BeforeAll
    static void start() throws Exception {
        cluster = closeLater(new TestCluster());
        nodes = cluster.client();
        first = closeLater(SampleProcess.unmodified("shop", cluster.nodes()));
        second = closeLater(SampleProcess.unmodified("shop", cluster.nodes()));
        withJar = closeLater(new SampleProcess("shop", cluster.nodes()));
        late = closeLater(SampleProcess.unmodified("shop", "127.0.0.1:1"));
        cart = closeLater(SampleProcess.unmodified("cart", cluster.nodes()));

        first.loadRules("flow", "[{'resource':'a','count':1}]");
        second.loadRules("flow", "[{'resource':'a','count':2}]");
        withJar.loadRules("flow", "[{'resource':'a','count':3}]");
        first.loadRules("degrade",
            "[{'id':1,'resource':'a','count':1,'timeWindow':5},{'id':2,'resource':'a','count':2,'timeWindow':5}]");
        second.loadRules("degrade",
            "[{'id':7,'resource':'a','count':2.0,'timeWindow':5},{'id':8,'resource':'a','count':1,'timeWindow':5}]");
        late.loadRules("degrade", "[{'resource':'a','count':4,'timeWindow':5}]");
        cart.loadRules("flow", "[{'resource':'a','count':5}]");
        for (int number = 0; number < 8; number++) {
            cluster.putDocument("cart", "filler-" + number, '"' + "x".repeat(128 * 1024 - 2) + '"');
        }
        silentHeartbeats = sendHeartbeats("cart", SILENT_PORT);
        eventually("the machines are registered", LIMIT,
            () -> cluster.get("/v1/instances").getJSONArray("instances").size() == 5);

        for (int number = 0; number < 2; number++) {
            dashboards.add(closeLater(new DashboardProcess(cluster.nodes(), Map.of("ROSTER_ADOPTRULES", "true"))));
        }
        for (DashboardProcess dashboard : dashboards) {
            dashboard.awaitMachines("shop", 3);
        }
    }

    private static <T extends AutoCloseable> T closeLater(T process) {
        processes.add(0, process);
        return process;
    }

    @AfterAll
    static void stop() throws Exception {
        for (AutoCloseable process : processes) {
            process.close();
        }
    }

    @Test
    @Order(1)
    void machines_with_different_rules_keep_them_and_every_variant_is_saved() throws Exception {
        eventually("the dashboards have handled the flow rules", LIMIT,
            () -> isLogged("The machines of shop have different flow rules") || hasDocument("shop", "flow"));
        assertEquals(List.of(Set.of(1), Set.of(2), Set.of(3)),
            List.of(limits(first, "flow"), limits(second, "flow"), limits(withJar, "flow")));
        // Services that read the document from Roster would apply it at once.
        assertFalse(hasDocument("shop", "flow"));
        for (DashboardProcess dashboard : dashboards) {
            Map<Set<Integer>, Object> machines = variants(dashboard, "flow").stream().collect(Collectors.toMap(
                variant -> limits(variant.getString("rules")), variant -> variant.get("machines")));
            assertEquals(Map.of(Set.of(1), List.of(first.id()), Set.of(2), List.of(second.id()),
                Set.of(3), List.of(withJar.id())), machines);
            eventually("the conflict is listed", LIMIT, () -> conflicts(dashboard).contains("shop flow"));
        }
    }

    @Test
    @Order(2)
    void other_ids_another_order_and_a_machine_without_rules_are_no_conflict() throws Exception {
        eventually("the machine without rules gets them", LIMIT, () -> limits(withJar, "degrade").equals(Set.of(1, 2)));
        List<JSONObject> variants = variants(dashboards.get(0), "degrade");
        assertEquals(1, variants.size());
        assertTrue(variants.get(0).getBooleanValue("resolved"));
    }

    @Test
    @Order(3)
    void a_write_that_roster_rejects_is_reported() throws Exception {
        eventually("a dashboard logs the rejection", LIMIT, () -> isLogged("Cannot adopt the flow rules of cart"));
        List<String> listed = new ArrayList<>(conflicts(dashboards.get(0)));
        listed.addAll(conflicts(dashboards.get(1)));
        assertTrue(listed.contains("cart flow"), listed.toString());
        assertEquals(Set.of(5), limits(cart, "flow"));
    }

    @Test
    @Order(4)
    void adoption_waits_for_a_machine_that_cannot_be_read() throws Exception {
        assertEquals(200, nodes.send("DELETE", "/v1/apps/cart/documents/filler-0", 5_000).status);
        eventually("a dashboard names the machine", LIMIT,
            () -> isLogged("not adopted yet, because those on 127.0.0.1:" + SILENT_PORT + " cannot be read"));
        assertFalse(hasDocument("cart", "flow"));
        // Test 5 checks that adoption continues.
        silentHeartbeats.shutdown();
        assertTrue(silentHeartbeats.awaitTermination(LIMIT.toSeconds(), TimeUnit.SECONDS));
        assertEquals(200, nodes.send("DELETE", "/v1/apps/cart/instances/127.0.0.1:" + SILENT_PORT, 5_000).status);
    }

    @Test
    @Order(5)
    void rules_that_appear_after_the_adoption_are_not_replaced() throws Exception {
        sendHeartbeats("shop", late.port);
        withJar.loadRules("degrade", "[{'resource':'a','count':6,'timeWindow':5}]");
        // Any document ends the jar's long poll, after which it compares its rules with Roster's.
        cluster.putDocument("shop", "other", "0");
        eventually("both are saved as variants", LIMIT, () -> hasDocument("shop", "degrade-variant-3"));
        assertEquals(Set.of(4), limits(late, "degrade"));
        assertEquals(Set.of(6), limits(withJar, "degrade"));
        eventually("the rules of the other app are adopted", LIMIT, () -> hasDocument("cart", "flow"));
    }

    @Test
    @Order(6)
    void a_dashboard_without_the_setting_leaves_the_conflicts_open_and_rejects_changes() throws Exception {
        for (DashboardProcess dashboard : dashboards) {
            dashboard.close();
        }
        dashboards.clear();
        DashboardProcess dashboard = closeLater(new DashboardProcess(cluster.nodes()));
        dashboards.add(dashboard);
        eventually("the dashboard finds the conflict", LIMIT,
            () -> isLogged("The machines of shop have different degrade rules"));

        Object id = dashboard.call("GET", "/v1/flow/rules?app=shop&ip=127.0.0.1&port=" + first.port, null)
            .getJSONArray("data").getJSONObject(0).get("id");
        assertRejected("different flow rules", dashboard.call("PUT", "/v1/flow/save.json?count=9&id=" + id, null));
        long revision = cluster.get("/v1/apps/shop/documents/degrade").getLong("revision");
        assertRejected("different degrade rules", dashboard.call("POST",
            "/roster/restore?app=shop&kind=degrade&revision=" + revision + "&replaces=" + revision, null));

        assertFalse(hasDocument("shop", "flow"));
        assertEquals(Set.of(4), limits(late, "degrade"));
        assertEquals(Set.of(6), limits(withJar, "degrade"));
    }

    @Test
    @Order(7)
    void the_first_saved_rule_does_not_replace_the_different_rules_of_other_machines() throws Exception {
        first.loadRules("authority", "[{'resource':'a','limitApp':'x'}]");
        second.loadRules("authority", "[{'resource':'a','limitApp':'y'}]");
        assertRejected("different authority rules",
            dashboards.get(0).call("POST", "/authority/rule", authorityRule(first, "b", "x")));
        assertFalse(hasDocument("shop", "authority"));
        assertEquals(2, variants(dashboards.get(0), "authority").size());
    }

    @Test
    @Order(8)
    void all_machines_get_the_chosen_rules_and_the_other_variants_stay() throws Exception {
        DashboardProcess dashboard = dashboards.get(0);
        // The user has not seen these rules, so the first choice must not replace them.
        String unseen = choice("flow", Set.of(2));
        late.loadRules("flow", "[{'resource':'a','count':4}]");
        assertRejected("have changed since the page was loaded", dashboard.call("POST", unseen, null));

        assertEquals(0, dashboard.call("POST", choice("flow", Set.of(2)), null).getIntValue("code"));
        assertEquals(0, dashboard.call("POST", choice("degrade", Set.of(4)), null).getIntValue("code"));
        for (SampleProcess service : List.of(first, second, withJar, late)) {
            eventually("the chosen rules on " + service.id(), LIMIT,
                () -> limits(service, "flow").equals(Set.of(2)) && limits(service, "degrade").equals(Set.of(4)));
        }
        eventually("only the third conflict is listed", LIMIT,
            () -> conflicts(dashboard).equals(List.of("shop authority")));
        assertEquals(Set.of(Set.of(1), Set.of(2), Set.of(3), Set.of(4)), savedLimits("flow"));
        assertEquals(Set.of(Set.of(1, 2), Set.of(4), Set.of(6)), savedLimits("degrade"));
    }

    @Test
    @Order(9)
    void a_machine_with_an_earlier_version_of_the_rules_opens_no_conflict() throws Exception {
        cluster.putDocument("shop", "flow", "[{\"resource\":\"a\",\"count\":7}]");
        cluster.putDocument("shop", "flow", "[{\"resource\":\"a\",\"count\":8}]");
        eventually("the machine gets the last version", LIMIT, () -> limits(first, "flow").equals(Set.of(8)));
        first.loadRules("flow", "[{'resource':'a','count':7}]");
        eventually("the last version is back", LIMIT, () -> limits(first, "flow").equals(Set.of(8)));
        assertEquals(4, savedLimits("flow").size());
    }

    @Test
    @Order(10)
    void a_machine_keeps_its_rules_if_there_is_no_room_for_another_variant() throws Exception {
        for (int number = 5; number <= 100; number++) {
            cluster.putDocument("shop", "flow-variant-" + number, "{\"rules\":[],\"resolved\":true}");
        }
        first.loadRules("flow", "[{'resource':'a','count':9}]");
        eventually("the dashboard names the limit", LIMIT, () -> isLogged("there are 100 variants already"));
        assertEquals(Set.of(9), limits(first, "flow"));
        assertTrue(conflicts(dashboards.get(0)).contains("shop flow"));
    }

    @Test
    @Order(11)
    void a_machine_keeps_its_rules_while_roster_cannot_save_them() throws Exception {
        cluster.kill(0);
        cluster.kill(1);
        second.loadRules("degrade", "[{'resource':'a','count':9,'timeWindow':5}]");
        eventually("the dashboard logs the failure", LIMIT, () -> isLogged("Cannot adopt the degrade rules of shop"));
        assertEquals(Set.of(9), limits(second, "degrade"));
    }

    /** Sends heartbeats for a machine until the result is shut down, or the tests end. */
    private static ScheduledExecutorService sendHeartbeats(String app, int port) {
        ScheduledExecutorService heartbeats = Executors.newSingleThreadScheduledExecutor();
        processes.add(0, heartbeats::shutdownNow);
        heartbeats.scheduleWithFixedDelay(() -> sendHeartbeat(app, port), 0, 1, TimeUnit.SECONDS);
        return heartbeats;
    }

    private static void sendHeartbeat(String app, int port) {
        String form = "app=" + app + "&app_type=0&ip=127.0.0.1&port=" + port + "&v=1.8.9&version=1";
        try {
            nodes.send("POST", "/registry/machine", 5_000, "application/x-www-form-urlencoded", form);
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    private static boolean hasDocument(String app, String name) throws Exception {
        return cluster.get("/v1/apps/" + app + "/documents/" + name).containsKey("value");
    }

    private static boolean isLogged(String message) throws Exception {
        for (DashboardProcess dashboard : dashboards) {
            if (dashboard.log().contains(message)) {
                return true;
            }
        }
        return false;
    }

    private static void assertRejected(String reason, JSONObject response) {
        assertEquals(-1, response.getIntValue("code"), response.toString());
        assertTrue(response.getString("msg").contains(reason), response.toString());
    }

    private static Stream<JSONObject> objects(JSONArray array) {
        return array.stream().map(JSONObject.class::cast);
    }

    /** Returns the field {@code count} of each rule. The tests tell rules apart by it. */
    private static Set<Integer> limits(String rules) {
        return objects(JSON.parseArray(rules)).map(rule -> rule.getInteger("count")).collect(Collectors.toSet());
    }

    private static Set<Integer> limits(SampleProcess service, String kind) throws Exception {
        return limits(service.command("getRules?type=" + kind));
    }

    private static Set<Set<Integer>> savedLimits(String kind) throws Exception {
        return variants(dashboards.get(0), kind).stream().map(variant -> limits(variant.getString("rules")))
            .collect(Collectors.toSet());
    }

    /** Returns each listed conflict as its app and its kind of rule. */
    private static List<String> conflicts(DashboardProcess dashboard) throws Exception {
        return objects(dashboard.call("GET", "/roster/conflicts", null).getJSONArray("data"))
            .map(conflict -> conflict.getString("app") + " " + conflict.getString("kind")).toList();
    }

    /** Returns what /roster.html shows about the variants of one kind of rule of the app "shop". */
    private static JSONObject page(DashboardProcess dashboard, String kind) throws Exception {
        return objects(dashboard.call("GET", "/roster/variants?app=shop", null).getJSONArray("data"))
            .filter(state -> state.getString("kind").equals(kind)).findFirst().get();
    }

    private static List<JSONObject> variants(DashboardProcess dashboard, String kind) throws Exception {
        return objects(page(dashboard, kind).getJSONArray("variants")).toList();
    }

    /** Returns the request with which /roster.html chooses the variant that has the given limits. */
    private static String choice(String kind, Set<Integer> limits) throws Exception {
        JSONObject page = page(dashboards.get(0), kind);
        JSONObject chosen = objects(page.getJSONArray("variants"))
            .filter(variant -> limits(variant.getString("rules")).equals(limits)).findFirst().get();
        return "/roster/choose?app=shop&kind=" + kind + "&variant=" + chosen.get("number") + "&revision="
            + page.get("revision");
    }
}
