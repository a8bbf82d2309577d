package roster.client;

import com.google.gson.JsonObject;
import java.util.Locale;

/** What an instance says about its ability to serve. Only a healthy one gets calls, keys and shards. */
public enum Health {
    HEALTHY, STARTING, UNHEALTHY, DRAINING, MAINTENANCE;

    JsonObject json(String detail) {
        JsonObject json = new JsonObject();
        json.addProperty("status", name().toLowerCase(Locale.ROOT));
        json.addProperty("detail", detail);
        return json;
    }
}
