package roster.sentinel.dashboard;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.serializer.SerializerFeature;
import java.io.IOException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import roster.client.Nodes;

/** This dashboard as a worker of a shard set: its registration, and the Sentinel machines that it must poll. */
final class Worker {
    private static final Logger LOG = LoggerFactory.getLogger(Worker.class);
    private static final int TIMEOUT_MS = 3_000;
    private static final int ATTEMPTS_MAX = 10;
    private static final String JSON_TYPE = "application/json";

    /**
     * Secret that the other dashboards must send to read this dashboard's metrics. It is published only in the metadata
     * of this dashboard's registration, so only callers with access to Roster know it.
     */
    final String key = UUID.randomUUID().toString();
    private final Nodes nodes;
    private final RosterProperties settings;
    private final String address;
    private final int port;
    private final String path;
    private final String id;
    private final Runnable evicted;
    private final Watch assignments;
    private final Watch dashboards;
    /** The number by which Roster identifies this dashboard's current registration, or 0 while it has none. */
    private volatile long incarnation;
    private volatile boolean replaced;
    /** True if this dashboard cannot reach any node, and the other dashboards have taken over its machines. */
    private volatile boolean suspended;
    private volatile long confirmedAt = System.currentTimeMillis();

    /**
     * @param path    this dashboard's servlet context path, without a trailing slash
     * @param evicted runs when the other dashboards have taken over this one's machines
     */
    Worker(Nodes nodes, RosterProperties settings, String address, int port, String path, Runnable evicted) {
        this.nodes = nodes;
        this.settings = settings;
        this.address = address;
        this.port = port;
        this.path = path;
        this.id = Nodes.address(address, port);
        this.evicted = evicted;
        String group = Nodes.encode(settings.getGroup());
        this.assignments = new Watch(nodes, "kind=worker&app=" + group + "&set=" + group + "&id=" + Nodes.encode(id),
            () -> { });
        this.dashboards = new Watch(nodes, "kind=instance&app=" + group, () -> { });
        Thread thread = new Thread(this::run, "roster-worker");
        thread.setDaemon(true);
        thread.start();
    }

    /** Returns the shards assigned to this dashboard, one per machine to poll, by the machine's {@link Watch#key}. */
    Map<String, JSONObject> assignments() {
        return replaced || suspended ? Collections.emptyMap() : assignments.values();
    }

    /** Returns when a node last confirmed this dashboard's registration, in ms since 1970. */
    long confirmedAt() {
        return confirmedAt;
    }

    /** Stops polling the Sentinel machines until a Roster node answers again. */
    void suspend() {
        suspended = true;
    }

    /** Returns the instance records of the other dashboards. */
    List<JSONObject> others() {
        List<JSONObject> others = new ArrayList<>(dashboards.values().values());
        others.removeIf(record -> record.getString("id").equals(id));
        return others;
    }

    long incarnation() {
        return incarnation;
    }

    /** Returns the numbers that identify the current registrations of all dashboards, including this one. */
    Set<Long> incarnations() {
        Set<Long> all = new HashSet<>();
        others().forEach(record -> all.add(record.getLong("incarnation")));
        all.add(incarnation);
        return all;
    }

    /**
     * Releases revoked shards, so that their machines move to the next worker. If the request fails, the assignments
     * remain marked as revoked, so the poller calls this method again on its next tick.
     */
    void release(List<JSONObject> revoked) {
        JSONArray shards = new JSONArray();
        for (JSONObject assignment : revoked) {
            shards.add(new JSONObject()
                .fluentPut("shard", assignment.getString("shard"))
                .fluentPut("fencing_token", assignment.getLong("fencing_token")));
        }
        String body = new JSONObject().fluentPut("shards", shards).toJSONString();
        String group = Nodes.encode(settings.getGroup());
        try {
            nodes.send("POST", "/v1/shard-sets/" + group + "/workers/" + Nodes.encode(id) + "/release", TIMEOUT_MS,
                JSON_TYPE, body);
        } catch (IOException e) {
            LOG.warn("Machines are handed over later: {}", e.getMessage());
        }
    }

    private void run() {
        while (!replaced) {
            long now = System.currentTimeMillis();
            try {
                if (incarnation == 0) {
                    register();
                } else {
                    heartbeat();
                }
                confirmedAt = now;
                suspended = false;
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
        LOG.error("Another dashboard registered with the same address {}, so this one polls no machines any more. "
            + "Set roster.address to an address of its own and restart it", id);
    }

    private String instance() {
        return "/v1/apps/" + Nodes.encode(settings.getGroup()) + "/instances/" + Nodes.encode(id);
    }

    private void register() throws IOException {
        String record = new JSONObject()
            .fluentPut("ip", address)
            .fluentPut("port", port)
            .fluentPut("ttl", settings.getTtl().toMillis() + "ms")
            .fluentPut("metadata", new JSONObject().fluentPut("key", key).fluentPut("path", path)).toJSONString();
        Nodes.Response response = takeOver(record);
        for (int i = 1; i < ATTEMPTS_MAX && response.status == 412; i++) {
            response = takeOver(record);
        }
        if (response.status >= 400) {
            throw new IOException("not registered: " + response);
        }
        createShardSet();
        incarnation = JSON.parseObject(response.body).getLong("incarnation");
        LOG.info("Registered in Roster as {}, incarnation {}", id, incarnation);
    }

    /**
     * Registers this process, replacing the current registration of its id, if any. The write is conditional, and
     * returns 412 if that registration has changed since it was read. Without the condition, a delayed request could
     * take effect after its retry on another node has succeeded, and replace the new registration.
     */
    private Nodes.Response takeOver(String record) throws IOException {
        JSONObject present = present();
        return nodes.send("PUT", instance() + "?takeover=true", TIMEOUT_MS, JSON_TYPE, record,
            present == null ? "If-None-Match" : "If-Match",
            present == null ? "*" : "\"r" + present.getLong("revision") + "\"");
    }

    /** Reads the instance that is registered under this dashboard's id. Returns null if there is none. */
    private JSONObject present() throws IOException {
        Nodes.Response response = nodes.send("GET", instance(), TIMEOUT_MS);
        if (response.status != 200 && response.status != 404) {
            throw new IOException("GET " + instance() + ": " + response);
        }
        return response.status == 404 ? null : JSON.parseObject(response.body);
    }

    /** Creates the shard set of all machines. If it exists, its settings stay as they are. */
    private void createShardSet() throws IOException {
        String set = "/v1/shard-sets/" + Nodes.encode(settings.getGroup());
        JSONObject body = new JSONObject()
            .fluentPut("workers", settings.getGroup())
            .fluentPut("apps", Collections.singletonList("*"))
            .fluentPut("metadata", Collections.singletonMap("app_type", null));
        Nodes.Response response = create(set, body);
        if (response.status == 400) {
            // Older nodes do not support the metadata filter. Without it, the set assigns all instances, and the poller
            // ignores those that are not Sentinel machines.
            body.remove("metadata");
            response = create(set, body);
        }
        if (response.status >= 400 && response.status != 412) {
            throw new IOException("PUT " + set + ": " + response);
        }
    }

    private Nodes.Response create(String set, JSONObject body) throws IOException {
        String text = JSON.toJSONString(body, SerializerFeature.WriteMapNullValue);
        return nodes.send("PUT", set, TIMEOUT_MS, JSON_TYPE, text, "If-None-Match", "*");
    }

    private void heartbeat() throws IOException {
        Nodes.Response response =
            nodes.send("PUT", instance() + "/heartbeat?incarnation=" + incarnation, TIMEOUT_MS);
        if (response.status == 409 && !isOwn(present())) {
            evicted.run();
            replaced = true;
        } else if (response.status == 404 || response.status == 409) {
            LOG.warn("The other dashboards took over this one's machines; it registers again");
            incarnation = 0;
            evicted.run();
            register();
        } else if (response.status >= 400) {
            throw new IOException("heartbeat refused: " + response);
        }
    }

    /**
     * Returns whether this process registered the given instance. Compares the secret key, not {@link #incarnation}:
     * a delayed request of this process may have registered it again after an eviction, with another incarnation.
     */
    private boolean isOwn(JSONObject record) {
        return record != null && key.equals(record.getJSONObject("metadata").getString("key"));
    }
}
