package roster.sentinel.dashboard;

import java.io.IOException;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import roster.client.Nodes;

/**
 * Sends heartbeats to Roster on behalf of Sentinel clients. Roster batches heartbeats, so each response can take up to
 * 40 ms. This class therefore sends many heartbeats concurrently.
 */
final class ObservedHeartbeats {
    private static final Logger LOG = LoggerFactory.getLogger(ObservedHeartbeats.class);
    private static final int TIMEOUT_MS = 3_000;
    private static final int CONCURRENT_REQUESTS = 32;

    private final Nodes nodes;
    /**
     * The URL paths of the pending heartbeat requests. This set limits each machine to one pending request, even if the
     * nodes are slow.
     */
    private final Set<String> pending = ConcurrentHashMap.newKeySet();
    private final Executor threads = Executors.newFixedThreadPool(CONCURRENT_REQUESTS, task -> {
        Thread thread = new Thread(task, "roster-observed");
        thread.setDaemon(true);
        return thread;
    });

    ObservedHeartbeats(Nodes nodes) {
        this.nodes = nodes;
    }

    /** Sends a heartbeat in the background. A failed heartbeat is not retried. */
    void send(String app, String address, long incarnation) {
        String path = "/v1/apps/" + Nodes.encode(app) + "/instances/" + Nodes.encode(address)
            + "/heartbeat?observed=true&incarnation=" + incarnation;
        if (!pending.add(path)) {
            return;
        }
        threads.execute(() -> {
            try {
                nodes.send("PUT", path, TIMEOUT_MS);
            } catch (IOException e) {
                LOG.debug("Cannot send a heartbeat on behalf of {}: {}", address, e.toString());
            } finally {
                pending.remove(path);
            }
        });
    }
}
