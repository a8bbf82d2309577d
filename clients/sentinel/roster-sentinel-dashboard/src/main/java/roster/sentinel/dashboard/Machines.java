package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.dashboard.discovery.AppInfo;
import com.alibaba.csp.sentinel.dashboard.discovery.MachineInfo;
import com.alibaba.csp.sentinel.dashboard.discovery.SimpleMachineDiscovery;
import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.io.IOException;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.BiConsumer;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.web.context.request.RequestAttributes;
import org.springframework.web.context.request.RequestContextHolder;
import org.springframework.web.context.request.ServletRequestAttributes;
import roster.client.Nodes;

/**
 * The machines (Sentinel's word for instances) of all apps. They are read from Roster, so every dashboard shows the
 * same list. Heartbeats that reach this dashboard are forwarded to Roster.
 */
class Machines extends SimpleMachineDiscovery {
    private static final Logger LOG = LoggerFactory.getLogger(Machines.class);
    private static final String FILTER = "filter=metadata.app_type";
    private static final int TIMEOUT_MS = 3_000;
    private static final long SILENT_MS = 15_000;

    private final Nodes nodes;
    private final Mirror watch;
    /**
     * Time of each machine's last heartbeat, in ms since 1970. {@link #heardAt} is the time at which these values were
     * read from Roster.
     */
    private volatile Map<String, Long> heartbeats = new HashMap<>();
    /**
     * The time, in ms, at which each machine last responded when a dashboard polled it. A response counts as a
     * heartbeat, so a running machine shows as healthy even if it cannot send heartbeats to any Roster node.
     */
    private volatile Map<String, Long> pollResponseTimes = new HashMap<>();
    private volatile long heardAt = System.currentTimeMillis();

    Machines(Nodes nodes, Runnable changed) {
        this.nodes = nodes;
        this.watch = new Mirror(nodes, FILTER, changed);
    }

    /** Returns the Roster instance record of each machine. The map's keys are built by {@link Mirror#key}. */
    Map<String, JSONObject> records() {
        return watch.values();
    }

    /**
     * Finds the Sentinel client that registered most recently at each address. Returns a map from the address to that
     * client's key in {@code records}.
     */
    static Map<String, String> owners(Map<String, JSONObject> records) {
        Map<String, String> owners = new HashMap<>();
        records.forEach((key, record) -> owners.merge(record.getString("id"), key, (one, other) ->
            records.get(one).getLong("incarnation") > records.get(other).getLong("incarnation") ? one : other));
        return owners;
    }

    /** Returns the addresses of an app's machines, except for those at which another app has registered since. */
    List<String> addresses(String app) {
        List<String> addresses = new ArrayList<>();
        owners(new HashMap<>(records())).forEach((address, key) -> {
            if (key.equals(Mirror.key(app, address))) {
                addresses.add(address);
            }
        });
        return addresses;
    }

    /**
     * Returns the time of the last heartbeat that the machine sent, in ms since 1970. A registration counts as a
     * heartbeat. Heartbeats sent on the machine's behalf do not count.
     */
    private long lastHeartbeat(String key, JSONObject record) {
        return Math.max(registeredAt(record), heartbeats.getOrDefault(key, 0L));
    }

    static long registeredAt(JSONObject record) {
        return Instant.parse(record.getString("registered_at")).toEpochMilli();
    }

    long lastHeartbeat(AssignedMachine machine) {
        return lastHeartbeat(machine.key, machine.record);
    }

    /** Reads the times of the last heartbeats from a node. If no node responds, the previous times are retained. */
    void refreshHeartbeats() {
        try {
            Map<String, Long> fresh = new HashMap<>();
            // A new leader does not know earlier heartbeats, so keep the known time if it is later.
            forEachInstance("/v1/instances?" + FILTER, (key, instance) ->
                fresh.put(key, Math.max(heartbeatOf(instance), heartbeats.getOrDefault(key, 0L))));
            heartbeats = fresh;
            heardAt = System.currentTimeMillis();
        } catch (IOException | RuntimeException e) {
            LOG.debug("Cannot refresh the heartbeat times: {}", e.toString());
        }
    }

    void setPollResponseTimes(Map<String, Long> pollResponseTimes) {
        this.pollResponseTimes = pollResponseTimes;
    }

    /** Returns when each machine in the app last sent a heartbeat, according to Roster's leader. */
    Map<String, Long> newestHeartbeats(String app) throws IOException {
        Map<String, Long> newest = new HashMap<>();
        forEachInstance("/v1/apps/" + Nodes.encode(app) + "/instances?" + FILTER,
            (key, instance) -> newest.put(key, heartbeatOf(instance)));
        return newest;
    }

    /** Returns the time of an instance's last heartbeat in ms since 1970, or 0 if the leader has no record of one. */
    private static long heartbeatOf(JSONObject instance) {
        String time = instance.getString("last_heartbeat");
        return time == null ? 0 : Instant.parse(time).toEpochMilli();
    }

    private void forEachInstance(String path, BiConsumer<String, JSONObject> use) throws IOException {
        String cursor = "";
        do {
            String page = path + "&heartbeats=true&limit=10000" + cursor;
            JSONObject json = JSON.parseObject(nodes.send("GET", page, TIMEOUT_MS).body);
            for (Object item : json.getJSONArray("instances")) {
                JSONObject instance = (JSONObject) item;
                use.accept(Mirror.key(instance.getString("app"), instance.getString("id")), instance);
            }
            String next = json.getString("next_cursor");
            cursor = next == null ? null : "&cursor=" + Nodes.encode(next);
        } while (cursor != null);
    }

    /**
     * Returns the time of Roster's last response, in ms since 1970, if that response is older than {@link #SILENT_MS}.
     * Otherwise, returns 0.
     */
    long silentSince() {
        return System.currentTimeMillis() - heardAt > SILENT_MS ? heardAt : 0;
    }

    @Override
    public List<String> getAppNames() {
        return new ArrayList<>(apps(null).keySet());
    }

    @Override
    public Set<AppInfo> getBriefApps() {
        return new HashSet<>(apps(null).values());
    }

    /** Returns null for an app without machines. */
    @Override
    public AppInfo getDetailApp(String app) {
        return apps(app).get(app);
    }

    private Map<String, AppInfo> apps(String only) {
        Map<String, AppInfo> apps = new HashMap<>();
        watch.values().forEach((key, record) -> {
            String app = record.getString("app");
            if (only == null || only.equals(app)) {
                MachineInfo machine = machine(key, record);
                apps.computeIfAbsent(app, name -> new AppInfo(name, machine.getAppType())).addMachine(machine);
            }
        });
        return apps;
    }

    private MachineInfo machine(String key, JSONObject record) {
        MachineInfo machine = MachineInfo.of(
            record.getString("app"), record.getString("ip"), record.getInteger("port"));
        machine.setAppType(record.getJSONObject("metadata").getInteger("app_type"));
        machine.setHostname(record.getString("hostname"));
        machine.setVersion(record.getString("version"));
        long now = System.currentTimeMillis();
        // Freeze the heartbeat's age at the time when it was last read from Roster (heardAt). Otherwise all machines
        // would look unhealthy while Roster is unreachable.
        long heard = lastHeartbeat(key, record) + now - heardAt;
        machine.setLastHeartbeat(Math.min(now, Math.max(heard, pollResponseTimes.getOrDefault(key, 0L))));
        return machine;
    }

    /** Forwards a machine's heartbeat to Roster. */
    @Override
    public long addMachine(MachineInfo machine) {
        StringBuilder form = new StringBuilder()
            .append("app=").append(Nodes.encode(machine.getApp()))
            .append("&app_type=").append(machine.getAppType())
            .append("&ip=").append(Nodes.encode(machine.getIp()))
            .append("&port=").append(machine.getPort())
            .append("&v=").append(Nodes.encode(machine.getVersion()))
            .append("&version=").append(machine.getHeartbeatVersion());
        if (machine.getHostname() != null) {
            form.append("&hostname=").append(Nodes.encode(machine.getHostname()));
        }
        RequestAttributes request = RequestContextHolder.getRequestAttributes();
        for (String name : new String[] {"pid", "start_time"}) {
            String value = request instanceof ServletRequestAttributes
                ? ((ServletRequestAttributes) request).getRequest().getParameter(name) : null;
            if (value != null) {
                form.append('&').append(name).append('=').append(Nodes.encode(value));
            }
        }
        Nodes.Response response =
            send("POST", "/registry/machine", "application/x-www-form-urlencoded", form.toString());
        JSONObject json = JSON.parseObject(response.body);
        if (response.status != 200 || !json.getBooleanValue("success")) {
            throw new IllegalStateException("Roster rejected the heartbeat: " + response);
        }
        return 1;
    }

    @Override
    public boolean removeMachine(String app, String ip, int port) {
        String path = "/v1/apps/" + Nodes.encode(app) + "/instances/" + Nodes.encode(Nodes.address(ip, port))
            + "?reason=" + Nodes.encode("removed in the Sentinel dashboard");
        Nodes.Response response = send("DELETE", path, null, null);
        if (response.status != 200 && response.status != 404) {
            throw new NotSaved("the machine was not removed: " + response);
        }
        return response.status == 200;
    }

    /** Does nothing: Roster removes an empty app according to the app's policy. */
    @Override
    public void removeApp(String app) {
    }

    private Nodes.Response send(String method, String path, String contentType, String body) {
        try {
            return nodes.send(method, path, TIMEOUT_MS, contentType, body);
        } catch (IOException e) {
            throw new NotSaved(e.getMessage());
        }
    }
}
