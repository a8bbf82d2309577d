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
import roster.client.Shard;
import roster.client.ShardWorker;

/**
 * Registers this dashboard in Roster as a worker of a shard set, and tracks which Sentinel machines the dashboard must
 * poll.
 */
final class Worker implements ShardWorker.Listener {
    private static final Logger LOG = LoggerFactory.getLogger(Worker.class);
    private static final int TIMEOUT_MS = 3_000;
    private static final String JSON_TYPE = "application/json";
    /** A poll costs 1, and 1 more for each this many characters of its response. */
    private static final double CHARS_PER_COST = 4096;

    /**
     * Secret that the other dashboards must send to read this dashboard's metrics. It is published only in the metadata
     * of this dashboard's registration, so only callers with access to Roster know it.
     */
    final String key = UUID.randomUUID().toString();
    private final Nodes nodes;
    private final RosterProperties settings;
    private final String id;
    private final Mirror dashboards;
    /** The shard of each machine that is assigned to this dashboard, by {@link Mirror#key}. */
    private final Map<String, Shard> shards = new ConcurrentHashMap<>();
    /** The machines that Roster currently assigns to this dashboard. Each element is a {@link Mirror#key}. */
    private final Set<String> held = ConcurrentHashMap.newKeySet();
    /**
     * The machines that this dashboard was assigned when its heartbeats to Roster started to fail. The dashboard keeps
     * polling these machines. Otherwise, the charts would have a gap whenever no dashboard can reach Roster.
     */
    private final Set<String> retained = ConcurrentHashMap.newKeySet();
    /**
     * The machines (Sentinel clients) that this dashboard has been told to give up. Each machine moves to another
     * dashboard as soon as this dashboard's {@link Poller} has released it.
     */
    private final Map<String, CompletableFuture<Void>> revoked = new ConcurrentHashMap<>();
    /**
     * This dashboard's registration. It is null until a node has responded. It becomes null again if another dashboard
     * takes over this dashboard's id.
     */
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
    public void prepare(Shard shard) {
        shards.put(machine(shard.name()), shard);
    }

    @Override
    public void discard(Shard shard) {
        shards.remove(machine(shard.name()));
    }

    @Override
    public void start(String shard, long fencingToken) {
        held.add(machine(shard));
    }

    @Override
    public void stop(String shard, long fencingToken) {
        String machine = machine(shard);
        shards.remove(machine);
        if (isSafe()) {
            held.remove(machine);
            revoked.computeIfAbsent(machine, unused -> new CompletableFuture<>()).join();
            revoked.remove(machine);
        } else {
            retained.add(machine);
            held.remove(machine);
        }
    }

    /**
     * Converts a shard id to the machine's {@link Mirror#key}. A shard id has the form {@code app/instance}. The app
     * name is percent-encoded, but the instance id is not.
     */
    private static String machine(String shard) {
        int slash = shard.indexOf('/');
        return Mirror.key(Nodes.decode(shard.substring(0, slash)), shard.substring(slash + 1));
    }

    /** Returns the machines that this dashboard should poll. Each element is a {@link Mirror#key}. */
    Set<String> assignments() {
        if (registration == null || isSafe()) {
            retained.clear();
        }
        Set<String> machines = new HashSet<>(held);
        machines.addAll(retained);
        return machines;
    }

    /**
     * Releases the Sentinel clients that Roster wants to reassign to other dashboards. Skips any client that this
     * dashboard is still polling.
     */
    void releaseAllBut(Set<String> polled) {
        revoked.forEach((machine, released) -> {
            if (!polled.contains(machine)) {
                released.complete(null);
            }
        });
    }

    /** Records what a poll of a machine has cost, so that Roster can give the dashboards equal loads. */
    void recordPoll(String machine, int responseChars) {
        Shard shard = shards.get(machine);
        if (shard != null) {
            shard.setCost(1 + responseChars / CHARS_PER_COST);
        }
    }

    /** Returns true if the Sentinel clients assigned to this dashboard cannot have been reassigned to another one. */
    boolean isSafe() {
        Registration current = registration;
        return current != null && current.isSafe();
    }

    /** Returns how long {@link #isSafe} stays true after a heartbeat, in ms. */
    long safeMs() {
        return settings.getTtl().toMillis() * 4 / 5;
    }

    /** Stops polling the Sentinel machines until a Roster node responds again. */
    void suspend() {
        retained.clear();
    }

    /** Returns the instance records of the other dashboards. */
    List<JSONObject> others() {
        List<JSONObject> others = new ArrayList<>(dashboards.values().values());
        others.removeIf(record -> record.getString("id").equals(id));
        return others;
    }

    /** Returns the numeric id of this dashboard's current Roster registration, or 0 if it is not registered. */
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

    /**
     * Registers this dashboard as a worker, retrying until a node responds. Creates the shard set after each new
     * registration, because the Roster cluster may have been recreated without the shard set.
     */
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
                    createShardSet(nodes, settings.getGroup());
                    served = incarnation;
                    LOG.info("Registered in Roster as {}, incarnation {}", id, incarnation);
                }
            } catch (IOException | RuntimeException e) {
                LOG.warn("This dashboard shows stale data and cannot save rules until a Roster node responds: {}",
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
        LOG.error("This dashboard has stopped polling machines: {}. If another one has registered with the same "
            + "address {}, set roster.address to a unique address and restart it", rejection.getMessage(), id);
    }

    /**
     * Creates the shard set that distributes all machines among the dashboards. If the shard set already exists, its
     * settings are not changed.
     */
    static void createShardSet(Nodes nodes, String group) throws IOException {
        String set = "/v1/shard-sets/" + Nodes.encode(group);
        JSONObject body = new JSONObject()
            .fluentPut("workers", group)
            .fluentPut("apps", Collections.singletonList("*"))
            .fluentPut("metadata", Collections.singletonMap("app_type", null))
            .fluentPut("cost", "reported");
        Nodes.Response response = putIfAbsent(nodes, set, body);
        if (response.status == 400 || response.status == 409) {
            // An older cluster does not know costs, and gives each dashboard the same number of machines.
            response = putIfAbsent(nodes, set, body.fluentRemove("cost"));
        }
        if (response.status >= 400 && response.status != 412) {
            throw new IOException("PUT " + set + ": " + response);
        }
    }

    private static Nodes.Response putIfAbsent(Nodes nodes, String path, JSONObject body) throws IOException {
        String text = JSON.toJSONString(body, SerializerFeature.WriteMapNullValue);
        return nodes.send("PUT", path, TIMEOUT_MS, JSON_TYPE, text, "If-None-Match", "*");
    }
}
