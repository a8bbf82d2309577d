package roster.sentinel;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static roster.sentinel.DashboardProcess.authorityRule;
import static roster.sentinel.TestCluster.eventually;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Map;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;

/**
 * Tests the service jar, the dashboard jar and an unmodified Sentinel transport against a node that requires TLS and
 * tokens. The tokens have the grants that clients/sentinel/README.md names.
 */
class SecuredNodeTest {
    private static SecuredNode node;

    @BeforeAll
    static void startNode() throws Exception {
        node = new SecuredNode();
    }

    @AfterAll
    static void stopNode() throws Exception {
        if (node != null) {
            node.close();
        }
    }

    private static void putRule(String app, String rejected) throws Exception {
        String rule = "[{\"resource\":\"checkout\",\"limitApp\":\"" + rejected + "\",\"strategy\":1}]";
        node.send("PUT", "/v1/apps/" + app + "/documents/authority", rule);
    }

    private static JSONArray machines(String app) throws Exception {
        return node.send("GET", "/v1/apps/" + app + "/instances", null).getJSONArray("instances");
    }

    @Test
    void a_service_goes_on_with_the_next_token_and_leaves_when_it_stops() throws Exception {
        putRule("pay", "first");
        Path token = node.token("pay", "join pay");
        try (SampleProcess service = new SampleProcess("pay", node.url, "-Droster.token-file=" + token,
                 "-Droster.ca-file=" + node.caFile)) {
            assertTrue(service.command("getRules?type=authority").contains("\"first\""));
            eventually("the service is registered", Duration.ofSeconds(60), () -> machines("pay").size() == 1);

            node.token("pay", "join pay");
            putRule("pay", "second");
            eventually("a change arrives", Duration.ofSeconds(20),
                () -> service.command("getRules?type=authority").contains("\"second\""));

            service.stop();
            assertEquals(0, machines("pay").size());
        }
    }

    @Test
    void a_dashboard_goes_on_with_the_next_token_and_names_the_grant_that_is_missing() throws Exception {
        String[] grants = {"join *", "operate sentinel-dashboard-workers", "operate shop"};
        Path token = node.token("dashboard", grants);
        String path = "/registry/machine/" + Files.readString(node.token("shop", "join shop")).trim();
        putRule("shop", "first");
        putRule("cart", "first");
        try (SampleProcess shop =
                 SampleProcess.unmodified("shop", node.url, "-Dcsp.sentinel.heartbeat.api.path=" + path);
             DashboardProcess dashboard = new DashboardProcess(node.url,
                 Map.of("ROSTER_TOKEN_FILE", token.toString(), "ROSTER_CA_FILE", node.caFile.toString()))) {
            dashboard.awaitMachines("shop", 1);

            node.token("dashboard", grants);
            node.send("PUT", "/v1/apps/cart/instances/127.0.0.1:9",
                "{\"ip\":\"127.0.0.1\",\"port\":9,\"metadata\":{\"app_type\":\"0\"}}");
            dashboard.awaitMachines("cart", 1);
            JSONObject rule = authorityRule(shop, "other", "x");
            assertEquals(0, dashboard.call("POST", "/authority/rule", rule).getIntValue("code"));
            eventually("the machine gets the rules", Duration.ofSeconds(60),
                () -> JSON.parseArray(shop.command("getRules?type=authority")).size() == 2);

            JSONObject rejection = dashboard.call("POST", "/authority/rule", rule.fluentPut("app", "cart"));
            assertTrue(rejection.getString("msg").contains("\"operate cart\""), rejection.toString());
        }
    }
}
