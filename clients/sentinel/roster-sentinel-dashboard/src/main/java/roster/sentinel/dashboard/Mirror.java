package roster.sentinel.dashboard;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.parser.Feature;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import roster.client.Nodes;
import roster.client.Roster;

/**
 * A local copy of some of the registry's objects, kept up to date by a watch. During an outage, it retains the last
 * known state.
 */
final class Mirror {
    private volatile Map<String, JSONObject> values = new ConcurrentHashMap<>();

    /**
     * @param query   parameters of {@code GET /v1/watch}
     * @param changed called on the watch's thread after each change, and whenever the full state has been loaded
     */
    Mirror(Nodes nodes, String query, Runnable changed) {
        new Roster(nodes, null).watch(query, (events, isInitial) -> {
            apply(events, isInitial ? new ConcurrentHashMap<>() : values);
            changed.run();
        });
    }

    /** Returns the watched objects by {@link #key}. */
    Map<String, JSONObject> values() {
        return values;
    }

    /** Returns the map key of an instance or a document, from its app and its id or name. */
    static String key(String app, String id) {
        return app + '\0' + id;
    }

    private void apply(List<String> events, Map<String, JSONObject> target) {
        for (String text : events) {
            JSONObject event = JSON.parseObject(text, Feature.OrderedField);
            String key = key(event.getString("app"), event.getString("id"));
            if (event.getString("event").equals("put")) {
                target.put(key, event.getJSONObject("value"));
            } else {
                target.remove(key);
            }
        }
        values = target;
    }
}
