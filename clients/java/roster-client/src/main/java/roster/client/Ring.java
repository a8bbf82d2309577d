package roster.client;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.IntStream;
import net.jpountz.xxhash.XXHashFactory;

/** Maps keys to the instances of an app, as docs/reference/ring.md specifies. It is immutable. */
public final class Ring {
    private static final long GAMMA = 0x9e3779b97f4a7c15L;
    private static final int PROBES = 8;

    private final long epoch;
    private final long seed;
    private final int replicas;
    private final List<String> ids = new ArrayList<>();
    private final int[] weights;
    private final long[] hashes;
    private final int[] slots;

    /** @throws RuntimeException if the description is malformed or has an unknown format */
    Ring(JsonObject description) {
        require(description.get("v").getAsInt() == 1 && description.get("kind").getAsString().equals("jump-probe-1"));
        epoch = description.get("epoch").getAsLong();
        seed = description.get("seed").getAsLong();
        replicas = description.get("replicas").getAsInt();
        JsonArray workers = description.getAsJsonArray("workers");
        slots = description.getAsJsonArray("slots").asList().stream().mapToInt(JsonElement::getAsInt).toArray();
        weights = new int[workers.size()];
        hashes = new long[workers.size()];
        IntStream.of(slots).filter(index -> index != -1).forEach(index -> weights[index]++);
        String previous = "";
        for (int index = 0; index < weights.length; index++) {
            JsonArray worker = workers.get(index).getAsJsonArray();
            byte[] id = worker.get(0).getAsString().getBytes(StandardCharsets.UTF_8);
            // Ids are ordered by their UTF-8 bytes, not by UTF-16 code units.
            String bytes = new String(id, StandardCharsets.ISO_8859_1);
            require(previous.compareTo(bytes) < 0 && weights[index] > 0 && weights[index] == worker.get(1).getAsInt());
            previous = bytes;
            ids.add(worker.get(0).getAsString());
            hashes[index] = xxh64(id, seed);
        }
    }

    /** Returns the revision of the ring's last change. */
    public long epoch() {
        return epoch;
    }

    /** Returns the number of workers that hold a key by default. */
    public int replicas() {
        return replicas;
    }

    /** Returns the id of the instance that owns a key; null if the ring has no workers. */
    public String owner(String key) {
        return ids.isEmpty() ? null : owners(key.getBytes(StandardCharsets.UTF_8), 1).get(0);
    }

    /**
     * Returns the ids of up to {@code count} instances that hold replicas of a key. The key's primary owner comes
     * first.
     */
    public List<String> owners(byte[] key, int count) {
        List<String> owners = new ArrayList<>();
        long hash = xxh64(key, seed);
        for (int probe = 0; probe < PROBES && owners.isEmpty() && !ids.isEmpty() && count > 0; probe++) {
            int index = slots[jump(probe == 0 ? hash : mix64(hash + GAMMA * probe), slots.length)];
            if (index >= 0) {
                owners.add(ids.get(index));
            }
        }
        if (owners.size() < count) {
            long[] scores = IntStream.range(0, ids.size()).mapToLong(index -> score(hash, index)).toArray();
            IntStream.range(0, ids.size()).boxed().sorted((a, b) -> Long.compareUnsigned(scores[b], scores[a]))
                .map(ids::get).filter(id -> owners.size() < count && !owners.contains(id)).forEachOrdered(owners::add);
        }
        return owners;
    }

    private long score(long hash, int index) {
        long best = 0;
        for (int token = 0; token < weights[index]; token++) {
            long score = mix64(hash ^ mix64(hashes[index] + GAMMA * token));
            best = Long.compareUnsigned(score, best) > 0 ? score : best;
        }
        return best;
    }

    static long xxh64(byte[] bytes, long seed) {
        return XXHashFactory.safeInstance().hash64().hash(bytes, 0, bytes.length, seed);
    }

    private static long mix64(long z) {
        z = (z ^ z >>> 30) * 0xbf58476d1ce4e5b9L;
        z = (z ^ z >>> 27) * 0x94d049bb133111ebL;
        return z ^ z >>> 31;
    }

    static int jump(long hash, int slots) {
        long slot = -1;
        for (long next = 0; next < slots; ) {
            slot = next;
            hash = hash * 2862933555777941757L + 1;
            next = (long) ((slot + 1) * (2147483648.0 / ((hash >>> 33) + 1)));
        }
        return (int) slot;
    }

    private static void require(boolean isValid) {
        if (!isValid) {
            throw new IllegalArgumentException("the ring is malformed, or of a kind that this client does not know");
        }
    }
}
