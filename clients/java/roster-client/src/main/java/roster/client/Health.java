package roster.client;

import com.google.gson.JsonObject;
import java.util.Locale;

/**
 * The health that an instance reports. Only healthy instances receive requests or are assigned shards and hash ring
 * keys.
 */
public enum Health {
    HEALTHY, STARTING, UNHEALTHY, DRAINING, MAINTENANCE;

    JsonObject json(String detail) {
        JsonObject json = new JsonObject();
        json.addProperty("status", name().toLowerCase(Locale.ROOT));
        json.addProperty("detail", detail);
        return json;
    }
}
