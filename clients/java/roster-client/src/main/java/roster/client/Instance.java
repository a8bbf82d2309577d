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

/** A member of an app. It never changes: the methods {@code with…} return a copy. */
public final class Instance {
    private static final String[] FIELDS =
        {"ip", "port", "hostname", "version", "zone", "weight", "metadata", "tags", "payload", "health"};

    private final String app;
    private final String id;
    /** The body of its registration. */
    private final JsonObject body;

    private Instance(String app, String id, JsonObject body) {
        this.app = app;
        this.id = id;
        this.body = body;
    }

    /** @param ip the address or host name at which others reach the instance; empty for none */
    public static Instance of(String app, String id, String ip, int port) {
        JsonObject body = new JsonObject();
        body.addProperty("ip", ip);
        body.addProperty("port", port);
        return new Instance(app, id, body);
    }

    /** Returns this instance with the fields of its record in the cluster. The TTL stays. */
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

    /** Sets the time without heartbeats after which it is evicted. The default is that of the app. */
    public Instance withTtl(Duration ttl) {
        return with("ttl", ttl.toMillis() + "ms");
    }

    /** Sets its share of calls, keys and shards, 1 (the default) to 1,024. */
    public Instance withWeight(int weight) {
        JsonObject next = body();
        next.addProperty("weight", weight);
        return new Instance(app, id, next);
    }

    /** Sets labels, at most 256 in 16 KiB. */
    public Instance withMetadata(Map<String, String> metadata) {
        JsonObject entries = new JsonObject();
        metadata.forEach(entries::addProperty);
        JsonObject next = body();
        next.add("metadata", entries);
        return new Instance(app, id, next);
    }

    /** Sets labels without a value, at most 256 in 16 KiB. Their order is kept. */
    public Instance withTags(List<String> tags) {
        JsonArray items = new JsonArray();
        tags.forEach(items::add);
        JsonObject next = body();
        next.add("tags", items);
        return new Instance(app, id, next);
    }

    /** @param detail at most 256 bytes */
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
        return text("ip");
    }

    public int port() {
        return body.get("port").getAsInt();
    }

    /** Returns {@code host:port}. */
    public String address() {
        return Nodes.address(ip(), port());
    }

    public String hostname() {
        return text("hostname");
    }

    public String version() {
        return text("version");
    }

    public String zone() {
        return text("zone");
    }

    public byte[] payload() {
        return Base64.getDecoder().decode(text("payload"));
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

    private String text(String field) {
        return body.has(field) ? body.get(field).getAsString() : "";
    }

    @Override
    public String toString() {
        return app + "/" + id + " at " + address();
    }
}
