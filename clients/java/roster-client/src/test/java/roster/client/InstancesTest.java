package roster.client;

import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpServer;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import org.junit.jupiter.api.Test;

class InstancesTest {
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
