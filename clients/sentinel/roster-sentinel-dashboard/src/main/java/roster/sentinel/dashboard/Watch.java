package roster.sentinel.dashboard;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.parser.Feature;
import java.io.BufferedReader;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import roster.client.Nodes;

/**
 * A copy of some of the registry's objects, which a watch keeps up to date. If a node fails, the watch moves to another
 * one. During an outage, the last known state stays.
 */
final class Watch {
    private static final Logger LOG = LoggerFactory.getLogger(Watch.class);
    /**
     * Time without data after which the connection counts as dead. Even without changes, nodes send a progress message
     * (bookmark) at least every 10 s.
     */
    private static final int SILENCE_MS = 15_000;
    private static final long PAUSE_MS_MIN = 200;
    private static final long PAUSE_MS_MAX = 5_000;

    private final Nodes nodes;
    private final String query;
    private final Runnable changed;
    private volatile Map<String, JSONObject> values = new ConcurrentHashMap<>();
    private Map<String, JSONObject> initial;
    private String revision;
    private long pause;

    /**
     * @param query   parameters of {@code GET /v1/watch}
     * @param changed runs in the watch's thread after each change and after each initial state
     */
    Watch(Nodes nodes, String query, Runnable changed) {
        this.nodes = nodes;
        this.query = query;
        this.changed = changed;
        Thread thread = new Thread(this::run, "roster-watch");
        thread.setDaemon(true);
        thread.start();
    }

    /** Returns the watched objects by {@link #key}. */
    Map<String, JSONObject> values() {
        return values;
    }

    /** Returns the map key of an instance or a document, from its app and its id or name. */
    static String key(String app, String id) {
        return app + '\0' + id;
    }

    private void run() {
        while (true) {
            try {
                follow();
            } catch (IOException | RuntimeException e) {
                if (pause < PAUSE_MS_MAX && nextPause() == PAUSE_MS_MAX) {
                    LOG.warn("No news from Roster; the last known state stays: {}", e.toString());
                }
            }
            try {
                Thread.sleep(pause);
            } catch (InterruptedException e) {
                return;
            }
            pause = nextPause();
        }
    }

    private long nextPause() {
        return Math.min(Math.max(pause * 2, PAUSE_MS_MIN), PAUSE_MS_MAX);
    }

    private void follow() throws IOException {
        String path = "/v1/watch?" + query + (revision == null ? "" : "&restart=initial-state&from=" + revision);
        // Forget the revision until the stream delivers a new one. If the node refuses to resume from it, the next
        // attempt then starts over with the initial state.
        revision = null;
        try (BufferedReader lines = new BufferedReader(new InputStreamReader(
            nodes.open(path, SILENCE_MS, "Accept", "application/x-ndjson"), StandardCharsets.UTF_8))) {
            for (String line = lines.readLine(); line != null; line = lines.readLine()) {
                take(JSON.parseObject(line, Feature.OrderedField));
                pause = 0;
            }
        } catch (IOException e) {
            nodes.skip();
            throw e;
        }
        throw new EOFException("the node ended the watch");
    }

    private void take(JSONObject event) throws IOException {
        Map<String, JSONObject> target = initial == null ? values : initial;
        switch (event.getString("event")) {
            case "initial-state-begin":
                initial = new ConcurrentHashMap<>();
                return;
            case "initial-state-end":
                values = initial;
                initial = null;
                revision = event.getString("revision");
                changed.run();
                return;
            case "put":
                target.put(key(event), event.getJSONObject("value"));
                break;
            case "delete":
                target.remove(key(event));
                break;
            case "bookmark":
                revision = event.getString("revision");
                return;
            case "forbidden":
                nodes.readToken();
                throw new IOException("this dashboard's token lost its grants");
            default:
                return;
        }
        if (initial == null && !event.getBooleanValue("more")) {
            revision = event.getString("revision");
            changed.run();
        }
    }

    private static String key(JSONObject event) {
        return key(event.getString("app"), event.getString("id"));
    }
}
