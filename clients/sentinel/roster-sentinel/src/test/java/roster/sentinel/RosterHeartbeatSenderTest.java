package roster.sentinel;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.alibaba.csp.sentinel.config.SentinelConfig;
import com.alibaba.csp.sentinel.transport.config.TransportConfig;
import com.alibaba.csp.sentinel.util.HostNameUtil;
import com.alibaba.fastjson.JSONObject;
import com.sun.net.httpserver.HttpServer;
import java.lang.management.ManagementFactory;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.Test;

class RosterHeartbeatSenderTest {
    /**
     * Deregisters this process from a fake node, which reports a machine with the given hostname and start time at the
     * process's address. Returns the query strings of the DELETE requests that the node received.
     */
    private static List<String> leave(String hostname, long startTime) throws Exception {
        String record = new JSONObject().fluentPut("incarnation", 7).fluentPut("hostname", hostname)
            .fluentPut("metadata", Map.of("pid", "" + ProcessHandle.current().pid(), "start_time", "" + startTime))
            .toJSONString();
        List<String> deletions = new CopyOnWriteArrayList<>();
        HttpServer node = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        node.createContext("/", exchange -> {
            if (exchange.getRequestMethod().equals("DELETE")) {
                deletions.add(exchange.getRequestURI().getQuery());
            }
            byte[] body = record.getBytes(StandardCharsets.UTF_8);
            exchange.sendResponseHeaders(200, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        node.start();
        try {
            SentinelConfig.setConfig(TransportConfig.CONSOLE_SERVER, "127.0.0.1:" + node.getAddress().getPort());
            TransportConfig.setRuntimePort(8719);
            RosterHeartbeatSender sender = new RosterHeartbeatSender();
            assertTrue(sender.sendHeartbeat());
            sender.deregister();
            return deletions;
        } finally {
            node.stop(0);
        }
    }

    @Test
    void a_process_that_stops_removes_only_its_own_machine() throws Exception {
        String hostname = HostNameUtil.getHostName();
        long startTime = ManagementFactory.getRuntimeMXBean().getStartTime();
        assertEquals(List.of("incarnation=7"), leave(hostname, startTime));
        assertEquals(List.of(), leave(hostname, startTime + 1));
        assertEquals(List.of(), leave("another-" + hostname, startTime));
    }
}
