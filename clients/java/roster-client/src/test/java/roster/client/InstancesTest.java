package roster.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpServer;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;

class InstancesTest {
    /** The first revision of a cluster that has replaced the original one. */
    private static final long NEW_CLUSTER = 100;

    private static String put(String id, String state, long incarnation, long revision) {
        return """
            {"event": "put", "kind": "instance", "id": "%s", "revision": %d, "value": {"state": "%s", "incarnation": %d, \
            "revision": %2$d, "ttl": "1h", "registered_at": "2001-01-01T00:00:00Z"}}
            """.formatted(id, revision, state, incarnation);
    }

    private static String mark(String event, long revision) {
        return "{\"event\": \"" + event + "\", \"revision\": " + revision + "}\n";
    }

    @Test
    void cached_records_outlast_those_of_a_backup() throws Exception {
        ConcurrentLinkedQueue<String> streams = new ConcurrentLinkedQueue<>();
        HttpServer node = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        node.createContext("/v1/", exchange -> {
            try (exchange) {
                String stream = exchange.getRequestURI().getPath().equals("/v1/watch") ? streams.poll() : "{}";
                exchange.sendResponseHeaders(200, 0);
                exchange.getResponseBody().write(stream == null ? new byte[0] : stream.getBytes());
            }
        });
        node.start();
        streams.add(put("drained", "up", 1, 1) + put("lost", "up", 1, 1) + put("started", "up", 1, 1)
            + mark("initial-state-end", 1));
        Roster roster = new Roster(new Nodes("127.0.0.1:" + node.getAddress().getPort()), null);
        try (Instances cache = roster.watchInstances("pay")) {
            BlockingQueue<List<String>> lists = new LinkedBlockingQueue<>();
            cache.addListener(list -> lists.add(list.stream().map(Instance::id).toList()));
            assertEquals(List.of("drained", "lost", "started"), lists.remove());

            streams.add(mark("initial-state-begin", NEW_CLUSTER + 1)
                + put("drained", "draining", NEW_CLUSTER, NEW_CLUSTER)
                + put("left", "up", NEW_CLUSTER, NEW_CLUSTER) + put("started", "starting", NEW_CLUSTER, NEW_CLUSTER)
                + "{\"event\": \"initial-state-end\", \"revision\": 101, \"began_after\": 100}\n");
            assertEquals(List.of("lost", "started"), lists.poll(1, TimeUnit.MINUTES));
            streams.add(put("started", "unhealthy", NEW_CLUSTER, NEW_CLUSTER + 2));
            assertEquals(List.of("lost"), lists.poll(1, TimeUnit.MINUTES));
        } finally {
            node.stop(0);
        }
    }

    @Test
    void a_line_that_no_node_would_send_is_not_read_to_its_end() throws Exception {
        HttpServer stranger = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        stranger.createContext("/v1/watch", exchange -> {
            try (exchange) {
                exchange.sendResponseHeaders(200, 0);
                exchange.getResponseBody().write(("x".repeat(2 << 20) + "\n").getBytes());
            }
        });
        stranger.start();
        try {
            Roster roster = new Roster(new Nodes("127.0.0.1:" + stranger.getAddress().getPort()), null);
            String message = assertThrows(RosterException.class, () -> roster.watchInstances("pay")).getMessage();
            assertTrue(message.contains("longer than"), () -> String.format("%.200s", message));
        } finally {
            stranger.stop(0);
        }
    }
}
