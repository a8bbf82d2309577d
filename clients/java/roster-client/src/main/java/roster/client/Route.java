package roster.client;

import java.util.concurrent.CompletableFuture;

/** The shard of a key, and the worker that holds it. */
public final class Route {
    /**
     * One registration of a worker at one address. All routes to it have the same object, which makes it the key for a
     * pool of connections.
     */
    public static final class Endpoint {
        final long incarnation;
        final CompletableFuture<Void> gone = new CompletableFuture<>();
        volatile Instance instance;

        Endpoint(long incarnation) {
            this.incarnation = incarnation;
        }

        /**
         * Calls a listener in another thread once the worker has left, has registered anew or has another address, or
         * the router is closed. That may already be so.
         */
        public void onGone(Runnable listener) {
            gone.thenRunAsync(() -> Background.notify(listener), Background.THREADS);
        }
    }

    private final String shard;
    private final long fencingToken;
    private final Endpoint endpoint;

    Route(String shard, long fencingToken, Endpoint endpoint) {
        this.shard = shard;
        this.fencingToken = fencingToken;
        this.endpoint = endpoint;
    }

    public String shard() {
        return shard;
    }

    public long fencingToken() {
        return fencingToken;
    }

    /** Returns the worker, with its id and address. */
    public Instance owner() {
        return endpoint.instance;
    }

    public Endpoint endpoint() {
        return endpoint;
    }

    /** Returns whether another route of the same key has the same owner and fencing token. */
    boolean isSameAs(Route other) {
        return endpoint == other.endpoint && fencingToken == other.fencingToken;
    }
}
