package roster.client;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.util.ArrayList;
import java.util.List;

/**
 * The result of a drain: whether all subscribers of the app have seen the instance go out of service, and whether it has
 * handed over its shards.
 */
public final class Drain {
    /** The drain's result as JSON, or null if the drain did not wait for subscribers. */
    private final JsonObject json;

    Drain(JsonObject json) {
        this.json = json;
    }

    /** Returns whether every subscriber on every node is known to have seen the change, and no shard is left. */
    public boolean isComplete() {
        return json != null && json.get("complete").getAsBoolean();
    }

    /**
     * Returns up to 100 subscribers (clients that watch the app) that have not yet seen that the instance is draining.
     * Each subscriber is a JSON string in the API's format.
     */
    public List<String> lagging() {
        return strings("lagging");
    }

    /** Returns the nodes that did not report their subscribers. */
    public List<String> unresponsiveNodes() {
        return strings("unresponsive_nodes");
    }

    /**
     * Returns the shard sets in which the instance still holds shards. Each entry is a JSON string in the API's format.
     */
    public List<String> workers() {
        return strings("workers");
    }

    private List<String> strings(String field) {
        List<String> strings = new ArrayList<>();
        if (json != null && json.has(field)) {
            for (JsonElement item : json.getAsJsonArray(field)) {
                strings.add(item.isJsonPrimitive() ? item.getAsString() : item.toString());
            }
        }
        return strings;
    }

    @Override
    public String toString() {
        return isComplete() ? "complete"
                : "incomplete; lagging subscribers: " + lagging() + ", unresponsive nodes: " + unresponsiveNodes()
                    + ", shards left: " + workers();
    }
}
