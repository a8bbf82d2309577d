package roster.sentinel.dashboard;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import com.sun.net.httpserver.Headers;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.HashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import roster.client.Nodes;

class WorkerTest {
    private static final String INSTANCE = "/v1/apps/sentinel-dashboard-workers/instances/[::1]:8080";

    /** Gets one permit for each heartbeat that the fake node accepts. */
    private final Semaphore heartbeats = new Semaphore(0);
    /**
     * The instance that the fake node has registered under the dashboard's id, or null. Each change counts as a new
     * registration and gets a new incarnation number.
     */
    private volatile JSONObject registered;
    /**
     * The dashboard's first registration request, held back to simulate a delay. The fake node answers it with 503, but
     * applies it when the first heartbeat arrives.
     */
    private Runnable late;

    private void answer(HttpExchange exchange) throws IOException {
        String path = exchange.getRequestURI().getPath();
        int status = path.startsWith("/v1/shard-sets/") ? 201 : 404;
        if (path.equals(INSTANCE)) {
            status = exchange.getRequestMethod().equals("PUT") ? put(exchange) : registered == null ? 404 : 200;
        } else if (path.equals(INSTANCE + "/heartbeat")) {
            late.run();
            String incarnation = "incarnation=" + registered.getString("incarnation");
            status = exchange.getRequestURI().getQuery().equals(incarnation) ? 200 : 409;
            heartbeats.release(status == 200 ? 1 : 0);
        }
        byte[] body = String.valueOf(registered).getBytes(StandardCharsets.UTF_8);
        exchange.sendResponseHeaders(status, body.length);
        exchange.getResponseBody().write(body);
        exchange.close();
    }

    private int put(HttpExchange exchange) throws IOException {
        String body = new String(exchange.getRequestBody().readAllBytes(), StandardCharsets.UTF_8);
        Headers headers = exchange.getRequestHeaders();
        if (late == null) {
            late = () -> {
                late = () -> { };
                register(headers, JSON.parseObject(body));
            };
            return 503;
        }
        return register(headers, JSON.parseObject(body));
    }

    private int register(Headers headers, JSONObject record) {
        String match = headers.getFirst("If-Match");
        boolean isRefused = registered == null ? match != null
            : headers.containsKey("If-None-Match") || match != null && !match.equals("\"r" + revision() + "\"");
        if (isRefused) {
            return 412;
        }
        replace(record);
        return 201;
    }

    private long revision() {
        return registered == null ? 0 : registered.getLongValue("revision");
    }

    private void replace(JSONObject record) {
        long next = revision() + 1;
        registered = new JSONObject(new HashMap<>(record)).fluentPut("revision", next).fluentPut("incarnation", next);
    }

    private void awaitHeartbeats() throws InterruptedException {
        heartbeats.drainPermits();
        assertTrue(heartbeats.tryAcquire(3, 10, TimeUnit.SECONDS));
    }

    @Test
    void a_dashboard_gives_way_to_another_one_but_not_to_its_own_late_requests() throws Exception {
        HttpServer node = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        node.createContext("/", this::answer);
        node.start();
        try {
            String address = "127.0.0.1:" + node.getAddress().getPort();
            RosterProperties settings = new RosterProperties();
            settings.setTtl(Duration.ofMillis(200));
            Semaphore evictions = new Semaphore(0);
            new Worker(new Nodes(address + "," + address), settings, "::1", 8080, "", evictions::release);
            awaitHeartbeats();
            assertEquals(1, revision());

            // Simulate that the dashboard is evicted and that one of its own delayed requests then registers it again
            // (revision 2). The dashboard must not take this for a rival; it must register once more (revision 3).
            replace(registered);
            awaitHeartbeats();
            assertEquals(3, revision());

            replace(JSON.parseObject("{\"metadata\":{\"key\":\"another\"}}"));
            assertTrue(evictions.tryAcquire(2, 10, TimeUnit.SECONDS));
            Thread.sleep(200);
            assertEquals(4, revision());
        } finally {
            node.stop(0);
        }
    }
}
