package roster.client;

/**
 * A worker does not hold the shard of a key, so its guard has rejected the request before any work. {@link
 * ShardWorker#admit} throws this, and {@link Router#call} retries after it.
 */
public final class NotOwnerException extends Exception {
    private final String shard;

    public NotOwnerException(String message) {
        this(message, "");
    }

    NotOwnerException(String message, String shard) {
        super(message);
        this.shard = shard;
    }

    /** Returns the key's shard. It is empty if the worker has never held a shard, and so does not know their number. */
    public String shard() {
        return shard;
    }
}
