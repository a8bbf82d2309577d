package roster.sentinel.dashboard;

import static org.junit.jupiter.api.Assertions.assertEquals;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;
import roster.client.Nodes;
import roster.sentinel.RuleKind;

class RuleDeliveryTest {
    private static final Nodes NO_NODES = new Nodes("127.0.0.1:1");

    private static final class OneRule extends Rules {
        OneRule(MachineClient client) {
            super(NO_NODES, client, () -> { });
        }

        @Override
        Document known(RuleKind kind, String app) {
            JSONObject document = JSON.parseObject("{\"app\":\"shop\",\"revision\":7,\"value\":[]}");
            return kind == RuleKind.FLOW ? new Document(kind, document) : null;
        }
    }

    private final MachineClient client = new MachineClient() {
        @Override
        CompletableFuture<Void> setRules(String address, RuleKind kind, String rules) {
            return new CompletableFuture<>();
        }
    };
    private final Machines machines = new Machines(NO_NODES, () -> { });
    private final Rules rules = new OneRule(client);
    private final RuleDelivery delivery =
        new RuleDelivery(client, machines, rules, new Adoption(client, machines, rules, false), Runnable::run);
    private final AssignedMachine machine = new AssignedMachine("shop",
        new JSONObject(Map.of("app", "shop", "id", "127.0.0.1:1", "registered_at", "1970-01-01T00:00:00Z")),
        new MetricLog(), 0);

    @Test
    void an_idle_machine_gets_its_rules_just_after_a_heartbeat() {
        delivery.deliver(machine, 10_000);
        delivery.recordHeartbeat(machine, 7_000, 10_100, 10_110);
        delivery.recordHeartbeat(machine, 7_001, 10_600, 10_610);
        assertEquals(Map.of(), machine.applied);
        delivery.recordHeartbeat(machine, 11_050, 11_100, 11_110);
        assertEquals(Map.of(RuleKind.FLOW, 7L), machine.applied);
    }

    @Test
    void another_app_that_may_have_started_at_the_address_since_the_last_heartbeat_gets_no_rules() {
        delivery.deliver(machine, 10_000);
        delivery.recordHeartbeat(machine, 7_000, 10_100, 10_110);
        delivery.recordHeartbeat(machine, 11_050, 14_100, 14_110);
        assertEquals(Map.of(), machine.applied);
    }
}
