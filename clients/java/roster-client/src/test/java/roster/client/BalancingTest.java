package roster.client;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import org.junit.jupiter.api.Test;

/** Runs the vectors that all languages share. */
class BalancingTest {
    private static Balancing.Candidate candidate(JsonObject it) {
        return new Balancing.Candidate(it.get("version").getAsString(), it.get("zone").getAsString(),
            it.get("state").getAsString().equals("up"), it.get("weight").getAsInt(), it.get("warmth").getAsDouble());
    }

    @Test
    void shares_match() throws Exception {
        String directory = System.getenv().getOrDefault("ROSTER_VECTORS", "../../../crates/registry/tests/vectors");
        String cases = Files.readString(Path.of(directory, "balancing.json"));
        for (JsonElement element : JsonParser.parseString(cases).getAsJsonArray()) {
            JsonObject vector = element.getAsJsonObject();
            // The API omits a setting that is off.
            vector.entrySet().removeIf(field -> field.getValue().isJsonNull());
            List<JsonObject> instances = vector.getAsJsonArray("instances").asList().stream()
                .map(JsonElement::getAsJsonObject).filter(it -> it.get("state").getAsString().matches("up|suspect")).toList();
            double[] weights = new Balancing(vector, vector.get("zone").getAsString())
                .weights(instances.stream().map(BalancingTest::candidate).toList());
            double total = Arrays.stream(weights).sum();
            assertArrayEquals(instances.stream().mapToDouble(it -> it.get("share").getAsDouble()).toArray(),
                Arrays.stream(weights).map(weight -> weight / total).toArray(), 1e-4, vector.get("name").getAsString());
        }
    }
}
