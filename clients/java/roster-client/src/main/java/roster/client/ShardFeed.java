package roster.client;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;

/**
 * Follows the shards that are assigned to a worker: reads their list once, and then applies the changes from a watch.
 * So a change costs what it moves, and a silent node is left within 2 s.
 */
final class ShardFeed {
    /** A shard as the cluster lists it for this worker. */
    static final class Assignment {
        final long token;
        final boolean isRevoking;
        /** The number of shards in the set, or 0 if it does not route keys. It may also be 0 for an incoming shard. */
        final int keyShards;
        /** {@code prepare} or {@code overlap} while another worker still holds the shard, and otherwise empty. */
        private final String handover;

        Assignment(JsonObject json) {
            token = json.get("fencing_token").getAsLong();
            isRevoking = json.get("revoking").getAsBoolean();
            keyShards = text(json, "key_shards").isEmpty() ? 0 : json.get("key_shards").getAsInt();
            handover = text(json, "handover");
        }

        boolean isIncoming() {
            return !handover.isEmpty();
        }

        boolean overlaps() {
            return handover.equals("overlap");
        }

        boolean mayStart() {
            return !isIncoming() || overlaps();
        }
    }

    /** The assignments of a worker at one revision, by the names of their shards. */
    static final class View {
        static final View EMPTY = new View(new HashMap<>(), 0);

        final Map<String, Assignment> shards;
        /** 0 if there is no limit. */
        final long prepareTimeoutMs;

        private View(Map<String, Assignment> shards, long prepareTimeoutMs) {
            this.shards = shards;
            this.prepareTimeoutMs = prepareTimeoutMs;
        }

        boolean has(String shard, long token) {
            return shards.containsKey(shard) && shards.get(shard).token == token;
        }
    }

    private final Nodes nodes;
    private final String set;
    private final String path;
    private final String filter;
    private final Consumer<View> publish;
    private final Warning warning;
    private View view;
    private volatile boolean isReadDue;

    ShardFeed(Nodes nodes, String set, Instance worker, Consumer<View> publish) {
        this.nodes = nodes;
        this.set = set;
        this.path = Call.path("shard-sets", set, "workers", worker.id());
        // The filter names no kinds, because older nodes do not know the kind "handover".
        this.filter = "app=" + Nodes.encode(worker.app()) + "&id=" + Nodes.encode(worker.id());
        this.publish = publish;
        this.warning = new Warning("cannot read " + path + "; retrying");
    }

    /** Publishes each view of one registration while {@code isWanted} is true, and none after it has returned. */
    void follow(long incarnation, BooleanSupplier isWanted) {
        while (isWanted.getAsBoolean()) {
            try {
                isReadDue = false;
                Call read = new Call(nodes, "GET", path).query("incarnation", incarnation).onlyWhile(isWanted);
                replace(listed(read.send()));
                warning.clear();
                watch(read.revision, isWanted);
            } catch (RosterException e) {
                if (e.status == 404 || e.status == 409) {
                    replace(View.EMPTY);
                }
                warning.log(e);
            }
            if (isWanted.getAsBoolean()) {
                Call.pauseBeforeRetry();
            }
        }
    }

    /** Has the list read again soon. */
    void readAgain() {
        isReadDue = true;
    }

    /** Applies the changes after a revision. Returns when the list has to be read again, or is no longer wanted. */
    private void watch(String revision, BooleanSupplier isWanted) {
        AtomicBoolean isCurrent = new AtomicBoolean(true);
        try (Watch watch = Watch.follow(nodes, filter, revision, (events, isInitial) -> apply(events, isInitial, isCurrent))) {
            while (isCurrent.get() && !isReadDue && isWanted.getAsBoolean()) {
                Call.sleep(100);
            }
        }
        // The watch's thread may still deliver a revision.
        synchronized (this) {
            isCurrent.set(false);
        }
    }

    private synchronized void apply(List<JsonObject> events, boolean isInitial, AtomicBoolean isCurrent) {
        if (!isCurrent.get()) {
            return;
        }
        if (isInitial) {
            // The changes were compacted. Only the list is checked against the worker's incarnation.
            isCurrent.set(false);
        } else if (events.stream().anyMatch(ShardFeed::endsRegistration)) {
            // Later assignments belong to another registration with this id.
            isCurrent.set(false);
            replace(View.EMPTY);
        } else {
            replace(changedBy(events));
        }
    }

    private synchronized void replace(View next) {
        view = next;
        publish.accept(next);
    }

    private static View listed(JsonObject list) {
        Map<String, Assignment> shards = new HashMap<>();
        for (String field : new String[] {"shards", "incoming"}) {
            if (list.has(field)) {
                for (JsonElement item : list.getAsJsonArray(field)) {
                    shards.put(text(item.getAsJsonObject(), "shard"), new Assignment(item.getAsJsonObject()));
                }
            }
        }
        return new View(shards, Lease.millis(text(list, "prepare_timeout")));
    }

    private View changedBy(List<JsonObject> events) {
        Map<String, Assignment> shards = new HashMap<>(view.shards);
        for (JsonObject event : events) {
            boolean isHandover = text(event, "kind").equals("handover");
            if (!text(event, "set").equals(set) || !isHandover && !text(event, "kind").equals("worker")) {
                continue;
            }
            String shard = text(event, "shard");
            if (text(event, "event").equals("put")) {
                shards.put(shard, new Assignment(event.getAsJsonObject("value")));
            } else if (shards.containsKey(shard) && shards.get(shard).isIncoming() == isHandover) {
                shards.remove(shard);
            }
        }
        return new View(shards, view.prepareTimeoutMs);
    }

    private static boolean endsRegistration(JsonObject event) {
        return text(event, "kind").equals("instance") && text(event, "event").equals("delete");
    }

    /** Returns the value of a field, or an empty string if it has none. */
    private static String text(JsonObject json, String field) {
        return json.has(field) && json.get(field).isJsonPrimitive() ? json.get(field).getAsString() : "";
    }
}
