package roster.sentinel.dashboard;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.parser.Feature;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.concurrent.ConcurrentSkipListMap;
import roster.client.Nodes;
import roster.client.Roster;

/**
 * A local copy of some of the registry's objects, kept up to date by a watch. During an outage, it retains the last
 * known state.
 */
final class Mirror {
    private volatile NavigableMap<String, JSONObject> values = new ConcurrentSkipListMap<>();

    /**
     * @param query   parameters of {@code GET /v1/watch}
     * @param changed called on the watch's thread after each change, and whenever the full state has been loaded
     */
    Mirror(Nodes nodes, String query, Runnable changed) {
        new Roster(nodes, null).watch(query, (events, isInitial) -> {
            apply(events, isInitial ? new ConcurrentSkipListMap<>() : values);
            changed.run();
        });
    }

    /** Returns the watched objects by {@link #key}. */
    Map<String, JSONObject> values() {
        return values;
    }

    /** Returns the app's objects whose id or name begins with {@code prefix}. */
    Collection<JSONObject> withPrefix(String app, String prefix) {
        return values.subMap(key(app, prefix), key(app, prefix) + Character.MAX_VALUE).values();
    }

    /** Returns the map key of an instance or a document, from its app and its id or name. */
    static String key(String app, String id) {
        return app + '\0' + id;
    }

    private void apply(List<String> events, NavigableMap<String, JSONObject> target) {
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
