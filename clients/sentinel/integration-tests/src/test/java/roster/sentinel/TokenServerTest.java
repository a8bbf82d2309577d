package roster.sentinel;

import static roster.sentinel.TestCluster.eventually;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import org.junit.jupiter.api.Test;

/** Four services, which each try 50 calls a second, share a limit of 6 in total. */
class TokenServerTest {
    private static final int LIMIT = 6;
    private static final Duration PATIENCE = Duration.ofSeconds(90);

    /** The running services, by the address of their token server. */
    private final Map<String, SampleProcess> services = new HashMap<>();

    @Test
    void the_global_limit_holds_again_after_the_token_server_is_killed_or_stopped() throws Exception {
        try (TestCluster cluster = new TestCluster()) {
            cluster.putDocument("pay", "flow", """
                [{"resource":"checkout","count":6,"clusterMode":true,"clusterConfig":{"flowId":1,"thresholdType":1}}]""");
            for (int i = 0; i < 4; i++) {
                int port = SampleProcess.freePort();
                services.put("127.0.0.1:" + port, new SampleProcess("pay", cluster.nodes(), "-Droster.token-server=true",
                    "-Droster.token-server.port=" + port, "-Droster.token-server.timeout-ms=1000"));
            }
            untilTheLimitHolds("the start");
            services.remove(cluster.get("/v1/elections/pay").getString("value")).kill();
            untilTheLimitHolds("kill -9");
            services.remove(cluster.get("/v1/elections/pay").getString("value")).stop();
            untilTheLimitHolds("SIGTERM");
        } finally {
            for (SampleProcess service : services.values()) {
                service.close();
            }
        }
    }

    /**
     * Waits for five consecutive seconds in which the services together let through about as many calls as the limit.
     */
    private void untilTheLimitHolds(String after) throws Exception {
        long since = System.currentTimeMillis();
        TreeMap<Long, Long> passed = new TreeMap<>();
        eventually("the limit holds after " + after, PATIENCE, () -> {
            // Services log a second when it is over.
            long until = System.currentTimeMillis() - 3_000;
            Map<Long, Integer> reports = new HashMap<>();
            passed.clear();
            for (SampleProcess service : services.values()) {
                service.passed(since, until).forEach((second, calls) -> {
                    passed.merge(second, calls, Long::sum);
                    reports.merge(second, 1, Integer::sum);
                });
            }
            List<Long> last = new ArrayList<>(passed.descendingKeySet()).subList(0, 5);
            long sum = last.stream().mapToLong(passed::get).sum();
            // The five reported seconds are not aligned with the server's windows, and a call whose token arrives late
            // is decided locally. Without a server, two services would let through ten times the limit.
            return last.stream().allMatch(second -> reports.get(second) == services.size())
                && sum >= 4 * LIMIT && sum <= 7 * LIMIT;
        });
        System.out.println("Calls passed in each second after " + after + ": " + passed.values());
    }
}
