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
    void a_heartbeat_waits_for_no_answer_to_another_and_each_machine_has_one_on_its_way() throws Exception {
        List<Socket> unanswered = new ArrayList<>();
        try (ServerSocket silent = new ServerSocket(0, 50, InetAddress.getLoopbackAddress())) {
            ObservedHeartbeats heartbeats = new ObservedHeartbeats(new Nodes("127.0.0.1:" + silent.getLocalPort()));
            for (int machine = 0; machine < 16; machine++) {
                heartbeats.send("shop", "127.0.0.1:" + machine, 1);
                heartbeats.send("shop", "127.0.0.1:" + machine, 1);
            }
            Set<String> requests = new HashSet<>();
            assertTimeoutPreemptively(Duration.ofSeconds(30), () -> {
                while (unanswered.size() < 16) {
                    Socket connection = silent.accept();
                    unanswered.add(connection);
                    requests.add(new BufferedReader(new InputStreamReader(connection.getInputStream())).readLine());
                }
            }, "one after the other, each waits until the one before has timed out");
            assertEquals(16, requests.size(), requests.toString());
        } finally {
            for (Socket connection : unanswered) {
                connection.close();
            }
        }
    }
}
