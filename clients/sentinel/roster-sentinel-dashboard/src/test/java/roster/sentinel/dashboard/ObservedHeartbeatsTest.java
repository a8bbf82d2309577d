package roster.sentinel.dashboard;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTimeoutPreemptively;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import org.junit.jupiter.api.Test;
import roster.client.Nodes;

class ObservedHeartbeatsTest {
    @Test
    void heartbeats_are_sent_concurrently_with_at_most_one_in_flight_per_machine() throws Exception {
        List<Socket> inFlight = new ArrayList<>();
        try (ServerSocket silent = new ServerSocket(0, 50, InetAddress.getLoopbackAddress())) {
            ObservedHeartbeats heartbeats = new ObservedHeartbeats(new Nodes("127.0.0.1:" + silent.getLocalPort()));
            for (int machine = 0; machine < 16; machine++) {
                heartbeats.send("shop", "127.0.0.1:" + machine, 1);
                heartbeats.send("shop", "127.0.0.1:" + machine, 1);
            }
            Set<String> requests = new HashSet<>();
            assertTimeoutPreemptively(Duration.ofSeconds(30), () -> {
                while (inFlight.size() < 16) {
                    Socket connection = silent.accept();
                    inFlight.add(connection);
                    requests.add(new BufferedReader(new InputStreamReader(connection.getInputStream())).readLine());
                }
            }, "one after the other, each waits until the one before has timed out");
            assertEquals(16, requests.size(), requests.toString());
        } finally {
            for (Socket connection : inFlight) {
                connection.close();
            }
        }
    }
}
