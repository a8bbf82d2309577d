package roster.client;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** A worker of a shard set, which follows the protocol in docs/shards.md. */
public final class ShardWorker implements AutoCloseable {
    private static final int RELEASED_AT_ONCE = 10_000;

    /** Starts and stops work. It gets one call at a time. */
    public interface Listener {
        /**
         * Starts the work on a shard in another thread. Must not block.
         *
         * @param shard        the name of a static shard, or {@code app/instance}
         * @param fencingToken higher than those of all earlier holders; let receivers of writes refuse lower ones
         */
        void start(String shard, long fencingToken);

        /**
         * Returns when the work on a shard has stopped; only then does it pass to another worker. If heartbeats fail,
         * all shards together have a fifth of the TTL.
         */
        void stop(String shard, long fencingToken);
    }

    private final Nodes nodes;
    private final String path;
    private final Listener listener;
    private final Registration registration;
    /** Fencing tokens by shard. */
    private final Map<String, Long> running = new HashMap<>();
    /** Assignments that were stopped to be released. They are never resumed. */
    private Map<String, Long> spent = new HashMap<>();
    /** The lease under which the shards are running. */
    private Lease served;
    private String lastCode;
    private volatile boolean isClosed;

    ShardWorker(Nodes nodes, String set, Instance worker, Listener listener) throws RosterException {
        this.nodes = nodes;
        this.path = Call.path("shard-sets", set, "workers", worker.id());
        this.listener = listener;
        registration = new Registration(nodes, worker);
        registration.onEnded(refusal -> isClosed = true);
        Background.start("shards", this::run);
    }

    /** Returns the worker's registration, which tells of a takeover by another process. */
    public Registration registration() {
        return registration;
    }

    /** Stops all work, and deregisters the worker, which passes its shards on. */
    @Override
    public void close() throws RosterException {
        isClosed = true;
        stopAllBut(Collections.emptyMap());
        registration.close();
    }

    private void run() {
        for (; !isClosed; Call.sleep(100)) {
            Registration.Incarnation current = registration.current;
            Lease lease = current.lease;
            if (lease.isSafe()) {
                lease.onEnd(() -> stopAllOf(lease));
                Background.poll(() -> new Call(nodes, "GET", path).query("incarnation", current.number),
                    () -> !isClosed && lease.isSafe(),
                    (view, failure) -> failure == null ? release(apply(view, lease)) : failed(failure));
                stopAllOf(lease);
            }
        }
    }

    private boolean failed(RosterException failure) {
        if (failure.status == 404 || failure.status == 409) {
            stopAllBut(Collections.emptyMap());
        }
        if (!failure.code().equals(lastCode)) {
            Background.LOG.warning("cannot read " + path + "; trying on: " + failure.getMessage());
        }
        lastCode = failure.code();
        return false;
    }

    /** Stops and starts work, and returns the shards to release. */
    private synchronized List<JsonObject> apply(JsonObject view, Lease lease) {
        Map<String, Long> wanted = new HashMap<>();
        Map<String, Long> revoked = new HashMap<>();
        for (JsonElement item : view.getAsJsonArray("shards")) {
            JsonObject held = item.getAsJsonObject();
            String shard = held.get("shard").getAsString();
            Long token = held.get("fencing_token").getAsLong();
            (held.get("revoking").getAsBoolean() || token.equals(spent.get(shard)) ? revoked : wanted).put(shard, token);
        }
        spent = revoked;
        served = lease;
        lastCode = null;
        stopAllBut(wanted);
        wanted.forEach((shard, token) -> {
            if (!isClosed && lease.isSafe() && running.putIfAbsent(shard, token) == null) {
                Background.notify(() -> listener.start(shard, token));
            }
        });
        List<JsonObject> released = new ArrayList<>();
        revoked.forEach((shard, token) -> {
            JsonObject one = new JsonObject();
            one.addProperty("shard", shard);
            one.addProperty("fencing_token", token);
            released.add(one);
        });
        return released;
    }

    /** Returns false if a release has to be repeated. */
    private boolean release(List<JsonObject> shards) {
        if (shards.isEmpty()) {
            return true;
        }
        JsonArray some = new JsonArray();
        shards.stream().limit(RELEASED_AT_ONCE).forEach(some::add);
        JsonObject body = new JsonObject();
        body.add("shards", some);
        try {
            JsonArray results = new Call(nodes, "POST", path + "/release").body(body).send().getAsJsonArray("results");
            return results.asList().stream().noneMatch(result -> result.getAsJsonObject().has("code"));
        } catch (RosterException e) {
            return false;
        }
    }

    private synchronized void stopAllOf(Lease lease) {
        if (served == lease) {
            stopAllBut(Collections.emptyMap());
        }
    }

    private synchronized void stopAllBut(Map<String, Long> wanted) {
        new HashMap<>(running).forEach((shard, token) -> {
            if (!token.equals(wanted.get(shard))) {
                Background.notify(() -> listener.stop(shard, token));
                running.remove(shard);
            }
        });
    }
}
