package roster.sentinel.dashboard;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.serializer.SerializerFeature;
import java.io.IOException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import roster.client.Instance;
import roster.client.Nodes;
import roster.client.Registration;
import roster.client.Roster;
import roster.client.ShardWorker;

/** This dashboard as a worker of a shard set: its registration, and the Sentinel machines that it must poll. */
final class Worker implements ShardWorker.Listener {
    private static final Logger LOG = LoggerFactory.getLogger(Worker.class);
    private static final int TIMEOUT_MS = 3_000;
    private static final String JSON_TYPE = "application/json";

    /**
     * Secret that the other dashboards must send to read this dashboard's metrics. It is published only in the metadata
     * of this dashboard's registration, so only callers with access to Roster know it.
     */
    final String key = UUID.randomUUID().toString();
    private final Nodes nodes;
    private final RosterProperties settings;
    private final String id;
    private final Mirror dashboards;
    /** The machines whose shards this dashboard holds, by {@link Mirror#key}. */
    private final Set<String> held = ConcurrentHashMap.newKeySet();
    /**
     * The machines that it held when its heartbeats failed. It goes on polling them, so that the charts have no gap
     * while no node answers any dashboard.
     */
    private final Set<String> kept = ConcurrentHashMap.newKeySet();
    /** The machines that move to another dashboard as soon as the poller has let go of them. */
    private final Map<String, CompletableFuture<Void>> revoked = new ConcurrentHashMap<>();
    /** Null until a node has answered, and after another dashboard has taken this one's id. */
    private volatile Registration registration;

    /** @param path this dashboard's servlet context path, without a trailing slash */
    Worker(Nodes nodes, RosterProperties settings, String address, int port, String path) {
        this.nodes = nodes;
        this.settings = settings;
        this.id = Nodes.address(address, port);
        this.dashboards = new Mirror(nodes, "kind=instance&app=" + Nodes.encode(settings.getGroup()), () -> { });
        Map<String, String> metadata = new HashMap<>();
        metadata.put("key", key);
        metadata.put("path", path);
        Instance self =
            Instance.of(settings.getGroup(), id, address, port).withTtl(settings.getTtl()).withMetadata(metadata);
        Thread thread = new Thread(() -> run(self), "roster-worker");
        thread.setDaemon(true);
        thread.start();
    }

    @Override
    public void start(String shard, long fencingToken) {
        held.add(machine(shard));
    }

    @Override
    public void stop(String shard, long fencingToken) {
        String machine = machine(shard);
        if (isSafe()) {
            held.remove(machine);
            revoked.computeIfAbsent(machine, unused -> new CompletableFuture<>()).join();
            revoked.remove(machine);
        } else {
            kept.add(machine);
            held.remove(machine);
        }
    }

    /** A shard's id is {@code app/instance}, in which only the app is percent-encoded. */
    private static String machine(String shard) {
        int slash = shard.indexOf('/');
        return Mirror.key(Nodes.decode(shard.substring(0, slash)), shard.substring(slash + 1));
    }

    /** Returns the machines to poll, by {@link Mirror#key}. */
    Set<String> assignments() {
        if (registration == null || isSafe()) {
            kept.clear();
        }
        Set<String> machines = new HashSet<>(held);
        machines.addAll(kept);
        return machines;
    }

    /** Lets the revoked machines move to their next worker, except those that are still polled. */
    void releaseAllBut(Set<String> polled) {
        revoked.forEach((machine, released) -> {
            if (!polled.contains(machine)) {
                released.complete(null);
            }
        });
    }

    /** Returns whether the other dashboards cannot have taken over this one's machines. */
    boolean isSafe() {
        Registration current = registration;
        return current != null && current.isSafe();
    }

    /** Returns for how many ms after a heartbeat {@link #isSafe} is true. */
    long safeMs() {
        return settings.getTtl().toMillis() * 4 / 5;
    }

    /** Stops polling the Sentinel machines until a Roster node answers again. */
    void suspend() {
        kept.clear();
    }

    /** Returns the instance records of the other dashboards. */
    List<JSONObject> others() {
        List<JSONObject> others = new ArrayList<>(dashboards.values().values());
        others.removeIf(record -> record.getString("id").equals(id));
        return others;
    }

    /** Returns the number by which Roster identifies this dashboard's current registration, or 0 while it has none. */
    long incarnation() {
        Registration current = registration;
        return current == null ? 0 : current.incarnation();
    }

    /** Returns the numbers that identify the current registrations of all dashboards, including this one. */
    Set<Long> incarnations() {
        Set<Long> all = new HashSet<>();
        others().forEach(record -> all.add(record.getLong("incarnation")));
        all.add(incarnation());
        return all;
    }

    /** Begins to work as soon as a node answers. Each new incarnation may be in a new cluster, which lacks the set. */
    private void run(Instance self) {
        Registration own = null;
        long served = 0;
        while (own == null || registration != null) {
            try {
                if (own == null) {
                    own = new Roster(nodes, null).work(settings.getGroup(), self, this).registration();
                    registration = own;
                    own.onEnded(this::ended);
                }
                long incarnation = own.incarnation();
                if (incarnation != served) {
                    createShardSet();
                    served = incarnation;
                    LOG.info("Registered in Roster as {}, incarnation {}", id, incarnation);
                }
            } catch (IOException | RuntimeException e) {
                LOG.warn("This dashboard shows what it knew, and saves no rules, until a Roster node answers: {}",
                    e.getMessage());
            }
            try {
                Thread.sleep(settings.getTtl().toMillis() / 4);
            } catch (InterruptedException e) {
                return;
            }
        }
    }

    private void ended(IOException rejection) {
        registration = null;
        LOG.error("This dashboard polls no machines any more: {}. If another one has registered with the same address "
            + "{}, set roster.address to an address of its own and restart it", rejection.getMessage(), id);
    }

    /** Creates the shard set of all machines. If it exists, its settings stay as they are. */
    private void createShardSet() throws IOException {
        String set = "/v1/shard-sets/" + Nodes.encode(settings.getGroup());
        JSONObject body = new JSONObject()
            .fluentPut("workers", settings.getGroup())
            .fluentPut("apps", Collections.singletonList("*"))
            .fluentPut("metadata", Collections.singletonMap("app_type", null));
        String text = JSON.toJSONString(body, SerializerFeature.WriteMapNullValue);
        Nodes.Response response = nodes.send("PUT", set, TIMEOUT_MS, JSON_TYPE, text, "If-None-Match", "*");
        if (response.status >= 400 && response.status != 412) {
            throw new IOException("PUT " + set + ": " + response);
        }
    }
}
