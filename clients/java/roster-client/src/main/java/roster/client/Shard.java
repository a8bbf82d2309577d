package roster.client;

import java.util.function.Consumer;

/** A shard that is assigned to this worker, under one fencing token. Any thread may use it. */
public final class Shard {
    private static final int COST_MAX = 1_000_000;

    private final String name;
    private final long fencingToken;
    private final Consumer<String> onFailure;
    /** The latest cost, or null if none was set. */
    volatile Double cost;

    Shard(String name, long fencingToken, Consumer<String> onFailure) {
        this.name = name;
        this.fencingToken = fencingToken;
        this.onFailure = onFailure;
    }

    /** Returns the name of a static shard, or {@code app/instance}. */
    public String name() {
        return name;
    }

    /** Returns a token that is higher than that of any earlier holder. */
    public long fencingToken() {
        return fencingToken;
    }

    /**
     * Sets what the shard costs at the moment, in a set with {@code "cost":"reported"}. The worker reports the latest
     * cost of each shard every 10 s, and the cluster averages the reports.
     *
     * @throws IllegalArgumentException unless the cost is 0 to 1,000,000
     */
    public void setCost(double cost) {
        if (!(cost >= 0 && cost <= COST_MAX)) {
            throw new IllegalArgumentException(
                "the cost " + cost + " of shard " + name + " is not a number from 0 to " + COST_MAX);
        }
        this.cost = cost;
    }

    /**
     * Gives up a shard that this worker cannot run, and returns immediately. The shard is stopped and goes to another
     * worker, this worker gets no shards for a while, and operators see the error. Does nothing if the shard is being
     * stopped anyway.
     */
    public void fail(String error) {
        onFailure.accept(String.valueOf(error));
    }
}
