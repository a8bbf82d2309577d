package roster.sentinel.dashboard;

import static org.junit.jupiter.api.Assertions.assertEquals;

import com.sun.net.httpserver.HttpServer;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.Test;
import roster.client.Nodes;

class WorkerTest {
    @Test
    void a_cluster_that_rejects_costs_gets_a_plain_shard_set() throws Exception {
        for (int rejection : List.of(400, 409)) {
            List<String> requests = new CopyOnWriteArrayList<>();
            HttpServer node = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
            node.createContext("/v1/shard-sets/dashboards", exchange -> {
                String body = new String(exchange.getRequestBody().readAllBytes(), StandardCharsets.UTF_8);
                boolean hasCost = body.contains("\"cost\"");
                requests.add(hasCost ? "with cost" : "plain");
                exchange.sendResponseHeaders(hasCost ? rejection : 201, -1);
                exchange.close();
            });
            node.start();
            try {
                Worker.createShardSet(new Nodes("127.0.0.1:" + node.getAddress().getPort()), "dashboards");
                assertEquals(List.of("with cost", "plain"), requests);
            } finally {
                node.stop(0);
            }
        }
    }
}
