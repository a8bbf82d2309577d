package roster.client;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.util.ArrayList;
import java.util.List;

/** The end of the wait for the subscribers of an app. */
public final class Drain {
    /** Null if nobody was waited for. */
    private final JsonObject json;

    Drain(JsonObject json) {
        this.json = json;
    }

    /** Returns whether every subscriber on every node is known to have the change. */
    public boolean isComplete() {
        return json != null && json.get("complete").getAsBoolean();
    }

    /** Returns up to 100 subscribers that lack the change, each as the JSON of the API. */
    public List<String> lacking() {
        return texts("lagging");
    }

    /** Returns the nodes whose subscribers are unknown. */
    public List<String> unresponsiveNodes() {
        return texts("unresponsive_nodes");
    }

    private List<String> texts(String field) {
        List<String> texts = new ArrayList<>();
        if (json != null) {
            for (JsonElement item : json.getAsJsonArray(field)) {
                texts.add(item.isJsonPrimitive() ? item.getAsString() : item.toString());
            }
        }
        return texts;
    }

    @Override
    public String toString() {
        return isComplete() ? "complete" : "not known to the subscribers " + lacking() + " and the nodes " + unresponsiveNodes();
    }
}
