package roster.sentinel.dashboard;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpServer;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import roster.client.Nodes;

class MachinesTest {
    private static final String INITIAL_STATE = """
        {"event":"initial-state-begin"}
        {"event":"put","app":"shop","id":"127.0.0.1:1","value":{"app":"shop","id":"127.0.0.1:1","ip":"127.0.0.1",\
        "port":1,"metadata":{"app_type":"0"},"registered_at":"1970-01-01T00:00:00Z"}}
        {"event":"initial-state-end","revision":"1"}
        """;

    @Test
    void a_response_to_a_dashboard_is_a_sign_of_life_like_a_heartbeat() throws Exception {
        HttpServer node = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        node.createContext("/v1/watch", exchange -> {
            byte[] body = INITIAL_STATE.getBytes(StandardCharsets.UTF_8);
            exchange.sendResponseHeaders(200, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        node.start();
        try {
            CountDownLatch known = new CountDownLatch(1);
            Machines machines = new Machines(new Nodes("127.0.0.1:" + node.getAddress().getPort()), known::countDown);
            assertTrue(known.await(10, TimeUnit.SECONDS));
            long respondedAt = System.currentTimeMillis() - 5_000;
            machines.setPollResponseTimes(Map.of(Mirror.key("shop", "127.0.0.1:1"), respondedAt));
            assertEquals(respondedAt, machines.getDetailApp("shop").getMachines().iterator().next().getLastHeartbeat());
        } finally {
            node.stop(0);
        }
    }
}
