package roster.client;

import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;

/**
 * Keeps an instance registered until it is closed. Registers again after an eviction or if the cluster is recreated.
 */
public final class Registration implements AutoCloseable {
    private static final int TAKEOVER_ATTEMPTS_MAX = 10;

    private final Nodes nodes;
    private final String path;
    private final AtomicReference<Instance> instance;
    private final CountDownLatch closed = new CountDownLatch(1);
    private final CompletableFuture<RosterException> rejection = new CompletableFuture<>();
    private final Thread heartbeats;
    private long recordRevision;
    /**
     * The message that this process sent with its {@code DRAINING} health status. Null if the process has never
     * reported that status, or has since reported a different status.
     */
    private volatile String drained;
    volatile Incarnation current;

    /** One registration of the instance, together with its current lease. */
    static final class Incarnation {
        final long number;
        final Lease lease;

        Incarnation(long number, Lease lease) {
            this.number = number;
            this.lease = lease;
        }
    }

    Registration(Nodes nodes, Instance instance) throws RosterException {
        this(nodes, instance, false);
    }

    Registration(Nodes nodes, Instance instance, boolean isOnlyIfAbsent) throws RosterException {
        this.nodes = nodes;
        this.path = Call.path("apps", instance.app(), "instances", instance.id());
        this.instance = new AtomicReference<>(instance);
        if (isOnlyIfAbsent) {
            register(0);
        } else {
            takeOver();
        }
        heartbeats = Background.start("heartbeats", this::keep);
    }

    /**
     * Returns whether the lease is still valid. While it is, the cluster cannot have reassigned this instance's work.
     */
    public boolean isSafe() {
        return current.lease.isSafe();
    }

    /**
     * Calls the listener, in its own thread, if the cluster permanently rejects the instance. The error code is {@code
     * stale-incarnation} or {@code instance-exists} if another process has taken over the id. Do not register again in
     * that case: the two processes would keep replacing each other.
     */
    public void onEnded(Consumer<RosterException> listener) {
        rejection.thenAcceptAsync(why -> Background.notify(() -> listener.accept(why)), Background.THREADS);
    }

    /**
     * Returns the incarnation, a number that identifies the instance's current registration. It changes when the
     * instance registers again after an eviction.
     */
    public long incarnation() {
        return current.number;
    }

    /** Sets the instance's health. The cluster writes nothing if the health is unchanged. */
    public void setHealth(Health status, String detail) throws RosterException {
        putHealth(status, detail).send();
    }

    /**
     * Takes the instance out of service, and waits up to {@code wait} until every subscriber of its app has seen the
     * change, and a worker has handed over its shards. Whatever the result, the caller should then stop serving and
     * close this registration.
     *
     * @throws RosterException if no node responds. The method retries for {@code wait} or 5 s, whichever is longer. The
     *                         last attempt can take up to 2 s more
     */
    public Drain drain(Duration wait) throws RosterException {
        long waitUntil = Call.nowMs() + wait.toMillis();
        long giveUp = Math.max(waitUntil, Call.nowMs() + Call.RETRY_MS);
        // The first request does not wait. A long poll would be slow to notice an unresponsive node, and the instance
        // would stay in service meanwhile.
        JsonObject response = putHealth(Health.DRAINING, "asked to stop").until(giveUp).send();
        if (wait.toMillis() > 0) {
            Duration left = Duration.ofMillis(Math.max(waitUntil - Call.nowMs(), 1));
            response = putHealth(Health.DRAINING, "asked to stop").waiting(left).until(giveUp).send();
        }
        return new Drain(response.getAsJsonObject("drain"));
    }

    /**
     * Stops the heartbeats and deregisters the instance. Never removes a newer registration of the same id.
     *
     * @throws RosterException if the deregistration failed. The instance is then left to expire
     */
    @Override
    public void close() throws RosterException {
        closed.countDown();
        // A thread that cleans up after an interrupt must still deregister.
        boolean wasInterrupted = Thread.interrupted();
        try {
            // No registration may arrive after the deregistration.
            heartbeats.join();
            if (wasInterrupted) {
                Thread.currentThread().interrupt();
            }
            new Call(nodes, "DELETE", path).query("incarnation", current.number).send();
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw Call.noResponse("interrupted before the deregistration", e);
        } catch (RosterException e) {
            if (!e.isGone() && !e.code().equals("stale-incarnation")) {
                throw e;
            }
        }
    }

    private Call putHealth(Health status, String detail) {
        drained = status == Health.DRAINING ? Objects.toString(detail, "") : null;
        instance.updateAndGet(it -> it.withHealth(status, detail));
        return new Call(nodes, "PUT", path + "/health").query("incarnation", current.number).body(status.json(detail));
    }

    /**
     * Registers the instance, replacing any live instance with the same id. Each request succeeds only if the existing
     * record still has the expected revision, so a delayed request cannot replace a newer registration.
     */
    private void takeOver() throws RosterException {
        long replaces = 0;
        for (int attempt = 1; ; attempt++) {
            try {
                register(replaces);
                return;
            } catch (RosterException e) {
                if (e.status != 412 || attempt == TAKEOVER_ATTEMPTS_MAX) {
                    throw e;
                }
            }
            try {
                replaces = new Call(nodes, "GET", path).send().get("revision").getAsLong();
            } catch (RosterException e) {
                if (!e.isGone()) {
                    throw e;
                }
                replaces = 0;
            }
        }
    }

    /**
     * Starts a new incarnation, replacing the record with the given revision. If the revision is 0, the registration
     * succeeds only if there is no live instance with this id.
     */
    private void register(long replaces) throws RosterException {
        Call put = new Call(nodes, "PUT", path).body(instance.get().body()).header("If-None-Match", "*");
        if (replaces > 0) {
            put.query("takeover", true).header("If-Match", "\"r" + replaces + "\"");
        }
        long sent = Call.nowMs();
        JsonObject response = put.send();
        recordRevision = response.get("revision").getAsLong();
        current = new Incarnation(response.get("incarnation").getAsLong(), new Lease(sent, response));
    }

    private void keep() {
        boolean isKnown = true;
        RosterException failure = null;
        // A failed attempt to register again may still have created an instance. It will have expired by this time.
        long ownUntil = Call.nowMs();
        while (pause(current.lease.pauseMs(failure != null))) {
            try {
                if (isKnown) {
                    heartbeat();
                } else {
                    register(0);
                }
                isKnown = true;
                failure = null;
            } catch (RosterException e) {
                if (!isKnown && e.mayHaveApplied) {
                    ownUntil = Call.nowMs() + 2 * current.lease.ttlMs + 10_000;
                }
                if (e.isGone()) {
                    current.lease.end();
                    isKnown = false;
                }
                if (e.status == 400 || e.code().equals("stale-incarnation") || e.status == 412 && Call.nowMs() >= ownUntil) {
                    current.lease.end();
                    Background.LOG.severe(instance.get() + " is no longer registered: " + e.getMessage());
                    rejection.complete(e);
                    break;
                }
                if (failure == null) {
                    Background.LOG.warning("cannot renew " + instance.get() + "; retrying: " + e.getMessage());
                }
                failure = e;
            }
        }
        current.lease.end();
    }

    private boolean pause(long ms) {
        try {
            return !closed.await(ms, TimeUnit.MILLISECONDS);
        } catch (InterruptedException e) {
            return false;
        }
    }

    private void heartbeat() throws RosterException {
        Incarnation own = current;
        long sent = Call.nowMs();
        Call put = new Call(nodes, "PUT", path + "/heartbeat").query("incarnation", own.number);
        JsonObject response = own.lease.timed(put).onlyWhile(() -> closed.getCount() > 0).send();
        if (!own.lease.renew(sent, response)) {
            current = new Incarnation(own.number, new Lease(sent, response));
        }
        // Changes that others have made must survive an eviction.
        if (response.has("record_revision") && response.get("record_revision").getAsLong() > recordRevision) {
            JsonObject record = own.lease.timed(new Call(nodes, "GET", path)).send();
            if (record.get("incarnation").getAsLong() == own.number) {
                recordRevision = record.get("revision").getAsLong();
                // The record may not reflect a drain request that is still in flight or has failed.
                instance.updateAndGet(it -> {
                    String detail = drained;
                    return detail == null ? it.updated(record) : it.updated(record).withHealth(Health.DRAINING, detail);
                });
            }
        }
    }
}
