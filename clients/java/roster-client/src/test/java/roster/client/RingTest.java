package roster.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.google.gson.Gson;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HexFormat;
import java.util.List;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;

/** Runs the vectors that all languages share. */
class RingTest {
    private static JsonObject vectors;

    @BeforeAll
    static void read() throws Exception {
        vectors = read("ring.json");
    }

    private static JsonObject read(String file) throws Exception {
        String directory = System.getenv().getOrDefault("ROSTER_VECTORS", "../../../crates/registry/tests/vectors");
        return JsonParser.parseString(Files.readString(Path.of(directory, file))).getAsJsonObject();
    }

    private static List<JsonObject> all(JsonObject object, String field) {
        return object.getAsJsonArray(field).asList().stream().map(JsonElement::getAsJsonObject).toList();
    }

    @Test
    void the_shards_of_keys_match() throws Exception {
        JsonObject keys = read("keys.json");
        List<Integer> counts = keys.getAsJsonArray("counts").asList().stream().map(JsonElement::getAsInt).toList();
        for (JsonObject key : all(keys, "keys")) {
            byte[] bytes = HexFormat.of().parseHex(key.get("key_hex").getAsString());
            List<String> expected = key.getAsJsonArray("shards").asList().stream().map(JsonElement::getAsString).toList();
            assertEquals(expected, counts.stream().map(count -> Keys.shardOf(bytes, count)).toList());
        }
    }

    @Test
    void jumps_match() {
        for (JsonObject jump : all(vectors, "jump")) {
            long key = Long.parseUnsignedLong(jump.get("key").getAsString());
            assertEquals(jump.get("bucket").getAsInt(), Ring.jump(key, jump.get("buckets").getAsInt()), jump.toString());
        }
    }

    @Test
    void owners_match() {
        List<byte[]> keys = all(vectors, "keys").stream().map(key -> key.has("hex")
            ? HexFormat.of().parseHex(key.get("hex").getAsString()) : key.get("utf8").getAsString().getBytes(UTF_8)).toList();
        List<JsonObject> steps = all(vectors, "rings").stream().flatMap(ring -> all(ring, "steps").stream())
            .filter(step -> step.has("describe")).toList();
        assertFalse(steps.isEmpty());
        for (JsonObject step : steps) {
            Ring ring = new Ring(step.getAsJsonObject("describe"));
            if (step.has("owners")) {
                List<List<String>> owners = keys.stream().map(key -> ring.owners(key, ring.replicas())).toList();
                assertEquals(step.get("owners"), new Gson().toJsonTree(owners));
            }
            StringBuilder lines = new StringBuilder();
            for (int probe = 0; probe < 300; probe++) {
                lines.append(String.join(",", ring.owners(("probe-" + probe).getBytes(UTF_8), ring.replicas()))).append('\n');
            }
            assertEquals(step.get("digest").getAsString(), "%016x".formatted(Ring.xxh64(lines.toString().getBytes(UTF_8), 0)));
        }
    }

    @Test
    void malformed_rings_are_rejected() {
        for (JsonObject description : all(vectors, "reject")) {
            assertThrows(RuntimeException.class, () -> new Ring(description), description.toString());
        }
    }
}
