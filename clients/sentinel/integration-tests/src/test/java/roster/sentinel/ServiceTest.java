package roster.sentinel;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static roster.sentinel.TestCluster.eventually;

import com.alibaba.csp.sentinel.config.SentinelConfig;
import com.alibaba.csp.sentinel.property.SimplePropertyListener;
import com.alibaba.csp.sentinel.slots.block.flow.FlowRule;
import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import roster.client.Nodes;

/** Tests services that use Sentinel and have the jar roster-sentinel on their class path. */
class ServiceTest {
    private static TestCluster cluster;

    @BeforeAll
    static void startCluster() throws Exception {
        cluster = new TestCluster();
    }

    @AfterAll
    static void stopCluster() throws Exception {
        if (cluster != null) {
            cluster.close();
        }
    }

    @Test
    void a_service_keeps_its_heartbeats_when_its_first_node_dies_and_leaves_at_once_when_it_stops() throws Exception {
        try (TestCluster own = new TestCluster();
             SampleProcess service = new SampleProcess("支付 a/b", own.nodes())) {
            eventually("the service is registered", Duration.ofSeconds(60), () -> lastHeartbeat(own, service) != null);

            own.kill(0);
            Instant killed = Instant.now();
            eventually("another node gets heartbeats", Duration.ofSeconds(15),
                () -> lastHeartbeat(own, service).isAfter(killed.plusSeconds(2)));

            service.stop();
            assertNull(lastHeartbeat(own, service));
        }
    }

    /** Returns the time of the service's last heartbeat, or null if the service is not registered. */
    private static Instant lastHeartbeat(TestCluster cluster, SampleProcess service) throws Exception {
        String path = "/v1/apps/" + Nodes.encode(service.app) + "/instances?heartbeats=true";
        JSONArray instances = cluster.get(path).getJSONArray("instances");
        return instances == null || instances.isEmpty()
            ? null : Instant.parse(instances.getJSONObject(0).getString("last_heartbeat"));
    }

    @Test
    void rules_apply_from_the_first_call_on_and_the_last_good_ones_stay() throws Exception {
        // Fill a default page (500) of the document list. The service must still find its rules, which sort later.
        for (int number = 0; number < 500; number++) {
            cluster.putDocument("shop", "a-" + number, "0");
        }
        cluster.putDocument("shop", "flow", "[{'resource':'checkout','count':7}]".replace('\'', '"'));
        try (SampleProcess service = new SampleProcess("shop", cluster.nodes())) {
            assertEquals(7, limit(service));

            cluster.putDocument("shop", "flow", "[{'resource':'checkout','count':8}]".replace('\'', '"'));
            eventually("a change arrives", Duration.ofSeconds(10), () -> limit(service) == 8);

            // This rule has the format of Sentinel for Go: threshold instead of count. Sentinel for Java would read its
            // limit as 0, so the service must reject it.
            cluster.putDocument("shop", "flow", "[{'resource':'checkout','threshold':9}]".replace('\'', '"'));
            cluster.putDocument("shop", "flow", "\"\"");
            // This rule's strategy needs a refResource. Sentinel would drop the rule, so the service must reject it.
            cluster.putDocument("shop", "flow", "[{'resource':'a','count':9,'strategy':1}]".replace('\'', '"'));
            cluster.putDocument("shop", "degrade",
                "[{'resource':'checkout','count':100,'timeWindow':5}]".replace('\'', '"'));
            eventually("the other kind arrives", Duration.ofSeconds(10),
                () -> JSON.parseArray(service.command("getRules?type=degrade")).size() == 1);
            assertEquals(8, limit(service));
        }
    }

    @Test
    void rules_that_the_code_of_a_service_loads_later_give_way_to_the_document() throws Exception {
        cluster.putDocument("cart", "flow", "[{'resource':'checkout','count':7}]".replace('\'', '"'));
        try (SampleProcess service = new SampleProcess("cart", cluster.nodes())) {
            service.loadRules("flow", "[{'resource':'checkout','count':1000}]");
            // Any document ends the long poll, which would otherwise last for 20 s.
            cluster.putDocument("cart", "other", "0");
            eventually("the saved rule is back", Duration.ofSeconds(40), () -> limit(service) == 7);
        }
    }

    private static int limit(SampleProcess service) throws Exception {
        return ((JSONObject) JSON.parseArray(service.command("getRules?type=flow")).get(0)).getIntValue("count");
    }

    @Test
    void a_data_source_tracks_a_document_through_deletion_and_the_death_of_a_node() throws Exception {
        SentinelConfig.setConfig(Settings.SHUFFLE_ENDPOINTS, "false");
        try (TestCluster own = new TestCluster();
             RosterDataSource<List<FlowRule>> source = new RosterDataSource<>(
                 own.nodes(), "pay", "flow", text -> JSON.parseArray(text, FlowRule.class))) {
            double[] limit = {-1};
            source.getProperty().addListener(new SimplePropertyListener<>() {
                @Override
                public void configUpdate(List<FlowRule> rules) {
                    limit[0] = rules == null ? -1 : rules.isEmpty() ? 0 : rules.get(0).getCount();
                }
            });
            own.putDocument("pay", "flow", "[{\"resource\":\"r\",\"count\":1}]");
            eventually("the new document arrives", Duration.ofSeconds(10), () -> limit[0] == 1);

            own.client().send("DELETE", "/v1/apps/pay/documents/flow", 5_000);
            own.kill(0);
            eventually("a write succeeds", Duration.ofSeconds(15), () -> {
                own.putDocument("pay", "flow", "[{\"resource\":\"r\",\"count\":2}]");
                return true;
            });
            eventually("the next document arrives", Duration.ofSeconds(10), () -> limit[0] != 1);
            assertEquals(2, limit[0]);
            own.putDocument("pay", "flow", "[]");
            eventually("an empty list removes the rules", Duration.ofSeconds(10), () -> limit[0] == 0);
            assertTrue(source.readSource().startsWith("["));
        }
    }
}
