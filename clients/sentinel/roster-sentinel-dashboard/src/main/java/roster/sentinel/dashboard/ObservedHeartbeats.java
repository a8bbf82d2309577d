package roster.sentinel.dashboard;

import java.io.IOException;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import roster.client.Nodes;

/** Sends heartbeats on behalf of machines, many at the same time: a node holds each one for up to 40 ms. */
final class ObservedHeartbeats {
    private static final Logger LOG = LoggerFactory.getLogger(ObservedHeartbeats.class);
    private static final int TIMEOUT_MS = 3_000;
    private static final int REQUESTS_AT_ONCE = 32;

    private final Nodes nodes;
    /** The requests that are not answered yet. So at most one waits for each machine, however slow the nodes are. */
    private final Set<String> pending = ConcurrentHashMap.newKeySet();
    private final Executor threads = Executors.newFixedThreadPool(REQUESTS_AT_ONCE, task -> {
        Thread thread = new Thread(task, "roster-observed");
        thread.setDaemon(true);
        return thread;
    });

    ObservedHeartbeats(Nodes nodes) {
        this.nodes = nodes;
    }

    /** Returns at once. A heartbeat that fails is not repeated. */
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
