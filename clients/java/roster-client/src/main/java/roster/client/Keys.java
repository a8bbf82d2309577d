package roster.client;

import java.nio.charset.StandardCharsets;

/** Maps keys to the shards of a set that routes keys, as docs/reference/keys.md specifies. */
public final class Keys {
    private Keys() {
    }

    /**
     * Returns the name of a key's shard, in a set with that many shards.
     *
     * @throws IllegalArgumentException unless {@code shards} is positive
     */
    public static String shardOf(byte[] key, int shards) {
        if (shards < 1) {
            throw new IllegalArgumentException("a set that routes keys has at least one shard, not " + shards);
        }
        long hash = Ring.xxh64(key, 0);
        // The upper half of the unsigned 128-bit product, for which Java 8 has no method.
        long carry = (hash & 0xffffffffL) * shards >>> 32;
        return Long.toString((hash >>> 32) * shards + carry >>> 32);
    }

    /** Like {@link #shardOf(byte[], int)}, for the UTF-8 encoding of the key. */
    public static String shardOf(String key, int shards) {
        return shardOf(bytes(key), shards);
    }

    static byte[] bytes(String key) {
        return key.getBytes(StandardCharsets.UTF_8);
    }

    /** Returns the error message for a router or a guard whose shard set does not route keys. */
    static String routesNoKeys(String set) {
        return "the shard set " + set + " does not route keys; use a set that was created with route_keys";
    }
}
