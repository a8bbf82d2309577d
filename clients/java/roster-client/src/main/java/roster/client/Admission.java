package roster.client;

import java.util.concurrent.atomic.AtomicBoolean;

/** A request that {@link ShardWorker#admit} has admitted. Its shard does not stop before this is closed, in any thread. */
public final class Admission implements AutoCloseable {
    private final ShardTask task;
    private final AtomicBoolean isOpen = new AtomicBoolean(true);

    Admission(ShardTask task) {
        this.task = task;
    }

    /** Returns the name of the key's shard. */
    public String shard() {
        return task.shard.name();
    }

    public long fencingToken() {
        return task.shard.fencingToken();
    }

    /** Returns whether the shard waits for this request in order to stop. A long request should then end. */
    public boolean isStopping() {
        return task.isRevoked();
    }

    /** Ends the request. Further calls do nothing. */
    @Override
    public void close() {
        if (isOpen.getAndSet(false)) {
            task.endRequest();
        }
    }
}
