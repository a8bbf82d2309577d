package roster.client;

import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** An instance of an app. It is immutable: the {@code with…} methods return a copy. */
public final class Instance {
    private static final String[] FIELDS =
        {"ip", "port", "hostname", "version", "zone", "weight", "metadata", "tags", "payload", "health"};

    private final String app;
    private final String id;
    /** The JSON body of the instance's registration request. */
    private final JsonObject body;

    private Instance(String app, String id, JsonObject body) {
        this.app = app;
        this.id = id;
        this.body = body;
    }

    /** @param ip the address or host name at which clients reach the instance; empty for none */
    public static Instance of(String app, String id, String ip, int port) {
        JsonObject body = new JsonObject();
        body.addProperty("ip", ip);
        body.addProperty("port", port);
        return new Instance(app, id, body);
    }

    /**
     * Returns a copy of this instance with the fields taken from {@code record}, which is the instance as the cluster
     * stores it. The TTL is unchanged.
     */
    Instance updated(JsonObject record) {
        JsonObject next = body.deepCopy();
        for (String field : FIELDS) {
            next.remove(field);
            if (record.has(field)) {
                next.add(field, record.get(field));
            }
        }
        return new Instance(app, id, next);
    }

    JsonObject body() {
        return body.deepCopy();
    }

    private Instance with(String field, String value) {
        JsonObject next = body();
        next.addProperty(field, value);
        return new Instance(app, id, next);
    }

    public Instance withHostname(String hostname) {
        return with("hostname", hostname);
    }

    public Instance withVersion(String version) {
        return with("version", version);
    }

    public Instance withZone(String zone) {
        return with("zone", zone);
    }

    /** Sets opaque data for clients, at most 64 KiB. */
    public Instance withPayload(byte[] payload) {
        return with("payload", Base64.getEncoder().encodeToString(payload));
    }

    /** Sets the time without heartbeats after which the instance is evicted. Defaults to the app's TTL. */
    public Instance withTtl(Duration ttl) {
        return with("ttl", ttl.toMillis() + "ms");
    }

    /**
     * Sets the load-balancing weight, from 1 (the default) to 1,024. An instance with a higher weight receives more
     * requests, and is assigned more shards and hash ring keys.
     */
    public Instance withWeight(int weight) {
        JsonObject next = body();
        next.addProperty("weight", weight);
        return new Instance(app, id, next);
    }

    /** Sets key-value labels: at most 256 entries and 16 KiB in total. */
    public Instance withMetadata(Map<String, String> metadata) {
        JsonObject entries = new JsonObject();
        metadata.forEach(entries::addProperty);
        JsonObject next = body();
        next.add("metadata", entries);
        return new Instance(app, id, next);
    }

    /** Sets the tags, which are plain strings. The limit is 256 tags and 16 KiB in total. Their order is preserved. */
    public Instance withTags(List<String> tags) {
        JsonArray items = new JsonArray();
        tags.forEach(items::add);
        JsonObject next = body();
        next.add("tags", items);
        return new Instance(app, id, next);
    }

    /** Sets the health, with a human-readable detail of at most 256 bytes. */
    public Instance withHealth(Health status, String detail) {
        JsonObject next = body();
        next.add("health", status.json(detail));
        return new Instance(app, id, next);
    }

    public String app() {
        return app;
    }

    public String id() {
        return id;
    }

    public String ip() {
        return stringField("ip");
    }

    public int port() {
        return body.get("port").getAsInt();
    }

    /** Returns {@code host:port}. */
    public String address() {
        return Nodes.address(ip(), port());
    }

    public String hostname() {
        return stringField("hostname");
    }

    public String version() {
        return stringField("version");
    }

    public String zone() {
        return stringField("zone");
    }

    public byte[] payload() {
        return Base64.getDecoder().decode(stringField("payload"));
    }

    public int weight() {
        return body.has("weight") ? body.get("weight").getAsInt() : 1;
    }

    public Map<String, String> metadata() {
        Map<String, String> metadata = new LinkedHashMap<>();
        if (body.has("metadata")) {
            body.getAsJsonObject("metadata").asMap().forEach((key, value) -> metadata.put(key, value.getAsString()));
        }
        return Collections.unmodifiableMap(metadata);
    }

    public List<String> tags() {
        List<String> tags = new ArrayList<>();
        if (body.has("tags")) {
            body.getAsJsonArray("tags").forEach(tag -> tags.add(tag.getAsString()));
        }
        return Collections.unmodifiableList(tags);
    }

    private String stringField(String field) {
        return body.has(field) ? body.get(field).getAsString() : "";
    }

    @Override
    public String toString() {
        return app + "/" + id + " at " + address();
    }
}
