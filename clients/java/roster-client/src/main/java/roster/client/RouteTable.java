package roster.client;

import com.google.gson.JsonObject;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;

/** The assignments of a set and the addresses of its workers, from a watch. The router's lock guards them. */
final class RouteTable {
    private static final class Assignment {
        final String worker;
        final long token;
        final Subscription.Calls calls = new Subscription.Calls();
        boolean isRevoking;

        Assignment(String worker, long token) {
            this.worker = worker;
            this.token = token;
        }
    }

    final String app;
    final Subscription subscription;
    int keyShards;

    private final String set;
    private final Map<String, Assignment> assignments = new HashMap<>();
    private final Map<String, Route.Endpoint> endpoints = new HashMap<>();

    /** @param app the app of the set's workers */
    RouteTable(Nodes nodes, String set, String app, int keyShards) {
        this.set = set;
        this.app = app;
        this.keyShards = keyShards;
        subscription = new Subscription(nodes, app, () -> CompletableFuture.completedFuture(null));
    }

    boolean isEmpty() {
        return assignments.isEmpty();
    }

    /** Returns the owner of a key, or null if its shard is unassigned or being revoked. */
    Route route(byte[] key) {
        String shard = Keys.shardOf(key, keyShards);
        Assignment assignment = assignments.get(shard);
        if (assignment == null || assignment.isRevoking || !endpoints.containsKey(assignment.worker)) {
            return null;
        }
        return new Route(shard, assignment.token, endpoints.get(assignment.worker));
    }

    /** Returns the counter of the calls on a route that {@link #route} has just returned. */
    Subscription.Calls callsOn(Route route) {
        return assignments.get(route.shard()).calls;
    }

    /** Applies the events of one revision, or rebuilds the table from an initial state. */
    void apply(List<JsonObject> events, boolean isInitial) {
        Map<String, Route.Endpoint> unlisted = new HashMap<>();
        if (isInitial) {
            unlisted.putAll(endpoints);
            unassignAll();
        }
        for (JsonObject event : events) {
            String id = event.get("id").getAsString();
            if (event.get("kind").getAsString().equals("instance")) {
                unlisted.remove(id);
                applyInstance(id, event.getAsJsonObject("value"));
            } else if (event.get("set").getAsString().equals(set)) {
                applyAssignment(id, event);
            }
        }
        unlisted.keySet().forEach(this::removeEndpoint);
    }

    /** Tells the users of all endpoints that they are no longer needed. */
    void abandon() {
        endpoints.values().forEach(endpoint -> endpoint.gone.complete(null));
    }

    /** @param record null if the instance is deleted */
    private void applyInstance(String id, JsonObject record) {
        if (record == null) {
            removeEndpoint(id);
            return;
        }
        Instance instance = Instance.of(app, id, "", 0).updated(record);
        long incarnation = record.get("incarnation").getAsLong();
        Route.Endpoint known = endpoints.get(id);
        if (known == null || known.incarnation != incarnation || !known.instance.address().equals(instance.address())) {
            removeEndpoint(id);
            endpoints.put(id, new Route.Endpoint(incarnation));
        }
        endpoints.get(id).instance = instance;
    }

    private void removeEndpoint(String id) {
        Route.Endpoint removed = endpoints.remove(id);
        if (removed != null) {
            removed.gone.complete(null);
        }
    }

    private void applyAssignment(String worker, JsonObject event) {
        String shard = event.get("shard").getAsString();
        if (event.get("event").getAsString().equals("delete")) {
            if (has(shard, event.get("fencing_token").getAsLong())) {
                unassign(shard);
            }
            return;
        }
        ShardFeed.Assignment listed = new ShardFeed.Assignment(event.getAsJsonObject("value"));
        if (listed.keyShards != keyShards) {
            // This is another set with the same name. It may not even route keys.
            unassignAll();
            if (listed.keyShards == 0) {
                return;
            }
            keyShards = listed.keyShards;
        }
        if (!has(shard, listed.token)) {
            unassign(shard);
            assignments.put(shard, new Assignment(worker, listed.token));
        }
        assignments.get(shard).isRevoking = listed.isRevoking;
    }

    private boolean has(String shard, long token) {
        return assignments.containsKey(shard) && assignments.get(shard).token == token;
    }

    private void unassign(String shard) {
        Assignment removed = assignments.remove(shard);
        if (removed != null) {
            subscription.retire(removed.calls);
        }
    }

    private void unassignAll() {
        assignments.values().forEach(assignment -> subscription.retire(assignment.calls));
        assignments.clear();
    }
}
