package roster.client;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.util.Collections;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** A worker of a shard set. Implements the protocol in docs/guides/shards.md. */
public final class ShardWorker implements AutoCloseable {
    private static final int RELEASED_AT_ONCE = 10_000;
    private static final int CALLS_AT_ONCE = 256;
    private static final long RETRY_MS = 200;

    /**
     * Callbacks that start and stop the work on a shard. Callbacks for the same shard never overlap, but callbacks for
     * different shards run concurrently. If a callback throws, it is assumed to have had no effect and is retried.
     */
    public interface Listener {
        /**
         * Starts the work on a shard in another thread. Must not block.
         *
         * @param shard        the shard's name. If the shard represents an instance, the name is {@code app/instance}
         * @param fencingToken higher than the token of any earlier holder. Send it with each write, so that the
         * receiver can reject writes with a lower token
         */
        void start(String shard, long fencingToken);

        /**
         * Stops the work on a shard and returns once the work has stopped. The shard is not released to another worker
         * until this method returns. If heartbeats fail, this method must return within a fifth of the TTL.
         */
        void stop(String shard, long fencingToken);
    }

    private final Nodes nodes;
    private final String path;
    private final Listener listener;
    private final Registration registration;
    private final ScheduledThreadPoolExecutor calls =
        new ScheduledThreadPoolExecutor(CALLS_AT_ONCE, work -> Background.thread("shard", work));
    /** Maps each shard's name to the latest task for that shard. An entry is removed once its task has stopped. */
    private final Map<String, Work> running = new HashMap<>();
    /** The fencing tokens of assignments that are to be released. Work on these assignments is never resumed. */
    private Map<String, Long> spent = new HashMap<>();
    /** The fencing tokens of shards that are to be released, until the cluster confirms the release. */
    private final Map<String, Long> unreleased = new HashMap<>();
    /** The worker's lease for the shards that it is currently processing. All work stops when this lease ends. */
    private Lease served;
    private String lastCode;
    private volatile boolean isClosed;

    /** A task that processes one shard, from the time the shard is assigned to this worker until the work stops. */
    private final class Work {
        final String shard;
        final long token;
        final Lease lease;
        final CompletableFuture<Void> revoked = new CompletableFuture<>();
        final CompletableFuture<Void> stopped = new CompletableFuture<>();

        Work(String shard, long token, Lease lease) {
            this.shard = shard;
            this.token = token;
            this.lease = lease;
        }

        void start(int failures) {
            if (revoked.isDone() || !lease.isSafe()) {
                stopped.complete(null);
            } else if (Background.notify(() -> listener.start(shard, token))) {
                revoked.thenRunAsync(() -> stop(0), calls);
            } else {
                retry(() -> start(failures + 1), failures);
            }
        }

        void stop(int failures) {
            if (Background.notify(() -> listener.stop(shard, token))) {
                stopped.complete(null);
            } else {
                retry(() -> stop(failures + 1), failures);
            }
        }

        private void retry(Runnable call, int failures) {
            calls.schedule(call, RETRY_MS << Math.min(failures, 4), TimeUnit.MILLISECONDS);
        }
    }

    ShardWorker(Nodes nodes, String set, Instance worker, Listener listener) throws RosterException {
        this.nodes = nodes;
        this.path = Call.path("shard-sets", set, "workers", worker.id());
        this.listener = listener;
        registration = new Registration(nodes, worker);
        registration.onEnded(rejection -> isClosed = true);
        calls.setKeepAliveTime(10, TimeUnit.SECONDS);
        calls.allowCoreThreadTimeOut(true);
        Background.start("shards", this::run);
        Background.start("releases", this::release);
    }

    /** Returns the worker's registration. Use it to find out whether another process has taken over the worker's id. */
    public Registration registration() {
        return registration;
    }

    /**
     * Stops all work and deregisters the worker, so that its shards are reassigned.
     *
     * @throws IllegalStateException if some work has not stopped within the TTL. The worker then keeps its shards, and
     *                               you can call this method again
     */
    @Override
    public void close() throws RosterException {
        isClosed = true;
        try {
            stopAllBut(Collections.emptyMap()).get(registration.current.lease.ttlMs, TimeUnit.MILLISECONDS);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new IllegalStateException("interrupted while stopping the work of " + path, e);
        } catch (ExecutionException | TimeoutException e) {
            throw new IllegalStateException("some work of " + path + " has not stopped, so the worker keeps its shards", e);
        }
        registration.close();
    }

    private void run() {
        for (; !isClosed; Call.sleep(100)) {
            Registration.Incarnation current = registration.current;
            Lease lease = current.lease;
            if (lease.isSafe()) {
                lease.onEnd(() -> stopAllOf(lease));
                Background.poll(() -> new Call(nodes, "GET", path).query("incarnation", current.number),
                    () -> !isClosed && lease.isSafe(),
                    (view, failure) -> failure == null ? apply(view, lease) : failed(failure));
                stopAllOf(lease);
            }
        }
    }

    private boolean failed(RosterException failure) {
        if (failure.status == 404 || failure.status == 409) {
            synchronized (this) {
                unreleased.clear();
                stopAllBut(Collections.emptyMap());
            }
        }
        if (!failure.code().equals(lastCode)) {
            Background.LOG.warning("cannot read " + path + "; retrying: " + failure.getMessage());
        }
        lastCode = failure.code();
        return false;
    }

    /** Starts and stops work asynchronously to match {@code view}, the shards assigned to this worker. */
    private synchronized boolean apply(JsonObject view, Lease lease) {
        Map<String, Long> wanted = new HashMap<>();
        Map<String, Long> revoked = new HashMap<>();
        for (JsonElement item : view.getAsJsonArray("shards")) {
            JsonObject held = item.getAsJsonObject();
            String shard = held.get("shard").getAsString();
            Long token = held.get("fencing_token").getAsLong();
            (held.get("revoking").getAsBoolean() || token.equals(spent.get(shard)) ? revoked : wanted).put(shard, token);
        }
        spent = revoked;
        unreleased.clear();
        unreleased.putAll(revoked);
        served = lease;
        lastCode = null;
        stopAllBut(wanted);
        wanted.forEach((shard, token) -> {
            Work earlier = running.get(shard);
            if (!isClosed && (earlier == null || earlier.revoked.isDone())) {
                Work work = new Work(shard, token, lease);
                running.put(shard, work);
                work.stopped.thenRun(() -> forget(work));
                (earlier == null ? CompletableFuture.completedFuture(null) : earlier.stopped).thenRunAsync(() -> work.start(0), calls);
            }
        });
        notifyAll();
        return true;
    }

    private synchronized void forget(Work work) {
        running.remove(work.shard, work);
        notifyAll();
    }

    /** Runs a loop that releases each revoked shard once its work has stopped. Returns when the worker is closed. */
    private void release() {
        while (!isClosed) {
            Map<String, Long> some = awaitStopped();
            if (!some.isEmpty() && !release(some)) {
                Call.sleep(RETRY_MS + Call.random(RETRY_MS));
            }
        }
    }

    private synchronized Map<String, Long> awaitStopped() {
        Map<String, Long> some = new HashMap<>();
        unreleased.entrySet().stream().filter(it -> !running.containsKey(it.getKey())).limit(RELEASED_AT_ONCE)
            .forEach(it -> some.put(it.getKey(), it.getValue()));
        if (some.isEmpty()) {
            try {
                wait(1_000);
            } catch (InterruptedException e) {
                Background.LOG.fine("ignored an interrupt; releases of " + path + " continue until the worker is closed");
            }
        }
        return some;
    }

    /** Releases the shards. Returns false if the release must be retried. */
    private boolean release(Map<String, Long> shards) {
        JsonArray some = new JsonArray();
        shards.forEach((shard, token) -> {
            JsonObject one = new JsonObject();
            one.addProperty("shard", shard);
            one.addProperty("fencing_token", token);
            some.add(one);
        });
        JsonObject body = new JsonObject();
        body.add("shards", some);
        try {
            for (JsonElement result : new Call(nodes, "POST", path + "/release").body(body).send().getAsJsonArray("results")) {
                JsonElement code = result.getAsJsonObject().get("code");
                if (code != null && !code.getAsString().equals("stale-fencing-token")) {
                    return false;
                }
            }
        } catch (RosterException e) {
            return false;
        }
        synchronized (this) {
            shards.forEach(unreleased::remove);
        }
        return true;
    }

    private synchronized void stopAllOf(Lease lease) {
        if (served == lease) {
            stopAllBut(Collections.emptyMap());
        }
    }

    /**
     * Asynchronously stops the work on all shards that are not in {@code wanted}. The returned future completes when
     * all of that work has stopped.
     */
    private synchronized CompletableFuture<Void> stopAllBut(Map<String, Long> wanted) {
        Work[] others = running.values().stream()
            .filter(work -> !Long.valueOf(work.token).equals(wanted.get(work.shard)) || !work.lease.isSafe()).toArray(Work[]::new);
        CompletableFuture<?>[] stops = new CompletableFuture<?>[others.length];
        for (int i = 0; i < others.length; i++) {
            others[i].revoked.complete(null);
            stops[i] = others[i].stopped;
        }
        return CompletableFuture.allOf(stops);
    }
}
