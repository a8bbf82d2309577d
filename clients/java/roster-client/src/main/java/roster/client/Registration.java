package roster.client;

import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;

/** Keeps an instance registered, also after an eviction and in a new cluster, until it is closed. */
public final class Registration implements AutoCloseable {
    private static final int TAKEOVER_ATTEMPTS_MAX = 10;

    private final Nodes nodes;
    private final String path;
    private final AtomicReference<Instance> instance;
    private final CountDownLatch closed = new CountDownLatch(1);
    private final CompletableFuture<RosterException> rejection = new CompletableFuture<>();
    private final Thread heartbeats;
    private long recordRevision;
    /** The detail with which this process has drained the instance; null if its last word was another health. */
    private volatile String drained;
    volatile Incarnation current;

    /** A registration with one of its leases. */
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

    /** Returns whether the cluster cannot have given this instance's work to another. */
    public boolean isSafe() {
        return current.lease.isSafe();
    }

    /**
     * Calls the listener, in a thread of its own, if the cluster rejects the instance for good. The code is
     * {@code stale-incarnation} or {@code instance-exists} if another process has taken its id. Do not register again
     * then: the two would replace each other for ever.
     */
    public void onEnded(Consumer<RosterException> listener) {
        rejection.thenAcceptAsync(why -> Background.notify(() -> listener.accept(why)), Background.THREADS);
    }

    /** Returns the number of the instance's incarnation, which changes when it registers again after an eviction. */
    public long incarnation() {
        return current.number;
    }

    /** Says whether the instance can serve. Only a change is written. */
    public void setHealth(Health status, String detail) throws RosterException {
        putHealth(status, detail).send();
    }

    /**
     * Takes the instance out of service, and waits until every subscriber of its app knows that, but at most for
     * {@code wait}. Whatever the result is, stop serving next, and close this registration.
     *
     * @throws RosterException if no node answers, at the latest 2 s after {@code wait} or 5 s, whichever is longer
     */
    public Drain drain(Duration wait) throws RosterException {
        long waitUntil = Call.nowMs() + wait.toMillis();
        long giveUp = Math.max(waitUntil, Call.nowMs() + Call.RETRY_MS);
        // A request that waits would take long to notice a silent node, and the instance would stay in service.
        JsonObject answer = putHealth(Health.DRAINING, "asked to stop").until(giveUp).send();
        if (wait.toMillis() > 0) {
            Duration left = Duration.ofMillis(Math.max(waitUntil - Call.nowMs(), 1));
            answer = putHealth(Health.DRAINING, "asked to stop").waiting(left).until(giveUp).send();
        }
        return new Drain(answer.getAsJsonObject("drain"));
    }

    /**
     * Ends the heartbeats and deregisters the instance, but never a newer one with its id.
     *
     * @throws RosterException if the instance is left to expire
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
            throw Call.unanswered("interrupted before the deregistration", e);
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

    /** Names the record that it replaces, so that a request that comes late replaces nothing newer. */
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

    /** Begins an incarnation, in place of the record with this revision, or of none. */
    private void register(long replaces) throws RosterException {
        Call put = new Call(nodes, "PUT", path).body(instance.get().body()).header("If-None-Match", "*");
        if (replaces > 0) {
            put.query("takeover", true).header("If-Match", "\"r" + replaces + "\"");
        }
        long sent = Call.nowMs();
        JsonObject answer = put.send();
        recordRevision = answer.get("revision").getAsLong();
        current = new Incarnation(answer.get("incarnation").getAsLong(), new Lease(sent, answer));
    }

    private void keep() {
        boolean isKnown = true;
        RosterException failure = null;
        // An attempt to register again may have left an instance, which has expired by this time.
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
                    Background.LOG.warning(instance.get() + " is not renewed; trying on: " + e.getMessage());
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
        JsonObject answer = own.lease.timed(put).onlyWhile(() -> closed.getCount() > 0).send();
        if (!own.lease.renew(sent, answer)) {
            current = new Incarnation(own.number, new Lease(sent, answer));
        }
        // Changes that others have made must survive an eviction.
        if (answer.has("record_revision") && answer.get("record_revision").getAsLong() > recordRevision) {
            JsonObject record = own.lease.timed(new Call(nodes, "GET", path)).send();
            if (record.get("incarnation").getAsLong() == own.number) {
                recordRevision = record.get("revision").getAsLong();
                // The record may lack a drain that is on its way or has failed.
                instance.updateAndGet(it -> {
                    String detail = drained;
                    return detail == null ? it.updated(record) : it.updated(record).withHealth(Health.DRAINING, detail);
                });
            }
        }
    }
}
