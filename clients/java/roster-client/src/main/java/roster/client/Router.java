package roster.client;

import com.google.gson.JsonObject;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * Finds the owners of keys in a shard set that routes keys, as docs/reference/keys.md specifies. It sends no request
 * for that: a watch keeps a local table up to date. While no node responds, it keeps the table. It is thread-safe.
 *
 * <p>The drain of a worker waits until the router has learned the next owners, and up to 5 s for each call to that
 * worker.
 */
public final class Router implements AutoCloseable {
    /** Limits of the backoff before a call is sent to the same owner again. */
    private static final long BACKOFF_MS_MIN = 50;
    private static final long BACKOFF_MS_MAX = 1_000;
    /** Interval at which the set is read again while no shard is assigned. */
    private static final long READ_SET_EVERY_MS = 2_000;
    private static final ScheduledThreadPoolExecutor BACKOFFS =
        new ScheduledThreadPoolExecutor(1, work -> Background.thread("backoff", work));

    /** Sends one attempt of a call. */
    public interface Sender<T, E extends Exception> {
        /**
         * @throws NotOwnerException     if the worker's guard has rejected the request
         * @throws NotConnectedException if no connection could be made
         * @throws E                     for any other failure. The request may have taken effect, so it is not retried
         */
        T send(Route route) throws NotOwnerException, NotConnectedException, E;
    }

    private final Nodes nodes;
    private final String set;
    private final String ownApp;
    /** Guards the fields below, the table and all attempts. No future is completed while it is held. */
    private final Object lock = new Object();
    private final Set<Attempts> waiting = new LinkedHashSet<>();
    private RouteTable table;
    private volatile RosterException setFailure;
    private volatile boolean isClosed;

    Router(Nodes nodes, String set, String ownApp) throws RosterException {
        this.nodes = nodes;
        this.set = set;
        this.ownApp = ownApp;
        RouteTable first = readSet();
        load(first);
        synchronized (lock) {
            table = first;
        }
        Background.start("router", this::followSet);
    }

    /**
     * Returns the owner of a key. While its shard has none, as during a handover, this waits. The shard may move right
     * afterwards, so prefer {@link #call}, which then retries.
     *
     * @throws RosterException as {@link #call} does
     */
    public Route locate(byte[] key, Duration timeout) throws RosterException {
        return call(key, timeout, route -> route);
    }

    /** Like {@link #locate(byte[], Duration)}, for the UTF-8 encoding of the key. */
    public Route locate(String key, Duration timeout) throws RosterException {
        return locate(Keys.bytes(key), timeout);
    }

    /**
     * Calls {@code sender} with the owner of a key, and returns its result. After a rejection or a failure to connect,
     * it is called again, as soon as the shard has another owner, or after a backoff.
     *
     * @param timeout no attempt begins after this time. The sender is not interrupted, so it needs a timeout of its own
     * @throws RosterException       with the code {@code timeout} and the reason, or after an interrupt. The call has
     *                               had no effect
     * @throws IllegalStateException if the router is closed
     */
    public <T, E extends Exception> T call(byte[] key, Duration timeout, Sender<T, E> sender) throws RosterException, E {
        long beganMs = Call.nowMs();
        try (Attempts attempts = attempts(key)) {
            CompletableFuture<Route> next = attempts.first();
            long leftMs = timeout.toMillis();
            do {
                Route route = await(next, leftMs, attempts);
                try {
                    return sender.send(route);
                } catch (NotOwnerException e) {
                    next = attempts.afterRejection(e.getMessage());
                } catch (NotConnectedException e) {
                    next = attempts.afterFailureToConnect(e.getMessage());
                }
                leftMs = timeout.toMillis() - (Call.nowMs() - beganMs);
            } while (leftMs > 0);
            throw timedOut(attempts);
        }
    }

    /** Like {@link #call(byte[], Duration, Sender)}, for the UTF-8 encoding of the key. */
    public <T, E extends Exception> T call(String key, Duration timeout, Sender<T, E> sender) throws RosterException, E {
        return call(Keys.bytes(key), timeout, sender);
    }

    /** Begins a call without blocking, for asynchronous code. Close the result when the call has ended. */
    public Attempts attempts(byte[] key) {
        return new Attempts(key.clone());
    }

    /**
     * Returns the reason why the table may be outdated or empty, such as an outage, a revoked token or a deleted set.
     * The router keeps retrying.
     */
    public Optional<IOException> failure() {
        synchronized (lock) {
            IOException ofWatch = table.subscription.watch().failure;
            return Optional.ofNullable(ofWatch == null && table.isEmpty() ? setFailure : ofWatch);
        }
    }

    /**
     * Ends the watch. Calls that wait for an owner fail.
     *
     * @throws RosterException if the cluster could not be notified. Drains then wait for this router for another 5 s
     */
    @Override
    public void close() throws RosterException {
        RouteTable last;
        synchronized (lock) {
            isClosed = true;
            last = table;
        }
        wakeCalls();
        discard(last);
    }

    /**
     * The attempts of one call, one after the other. Each future completes with the route for the next attempt, or with
     * an {@link IllegalStateException} if the router is closed. It has no timeout. It may complete in a thread of the
     * router, which must not be blocked.
     */
    public final class Attempts implements AutoCloseable {
        private final byte[] key;
        /** Null unless the call waits for its next attempt. */
        private CompletableFuture<Route> next;
        /** The route of the latest attempt, and how that attempt has failed. */
        private Route tried;
        private String failure;
        /** Counts the attempt that is under way, if any. */
        private Subscription.Calls counted;
        /** Null unless the call must not use the route {@code tried} yet. */
        private Future<?> backoff;
        private long backoffMs = BACKOFF_MS_MIN;

        private Attempts(byte[] key) {
            this.key = key;
        }

        /** Waits for the key to have an owner. */
        public CompletableFuture<Route> first() {
            return awaitRoute();
        }

        /** Ends an attempt that the worker's guard has rejected, and waits for another owner or the backoff. */
        public CompletableFuture<Route> afterRejection(String detail) {
            return retry("rejected the call (" + detail + ")");
        }

        /** Ends an attempt that certainly was not sent, and waits for another owner or the backoff. */
        public CompletableFuture<Route> afterFailureToConnect(String detail) {
            return retry("could not be reached (" + detail + ")");
        }

        /** Ends the current backoff early, for example because a connection has become ready. */
        public void skipBackoff() {
            synchronized (lock) {
                cancelBackoff();
            }
            advance();
        }

        /** Names the set and the shard, and says what the call is waiting for. Use it in the error for a timeout. */
        public String describe() {
            synchronized (lock) {
                String why;
                if (counted != null) {
                    why = describeOwner() + " has not responded";
                } else if (failure == null || table.route(key) == null) {
                    why = "it has no owner";
                } else {
                    why = describeOwner() + " " + failure;
                }
                String advice = failure().map(e -> "the router cannot follow the set: " + e.getMessage())
                    .orElse("see `roster shards list " + set + "`");
                return "shard " + Keys.shardOf(key, table.keyShards) + " of the set " + set + ": " + why + "; " + advice;
            }
        }

        /** Ends the call. Drains no longer wait for it, and a future that is still open never completes. */
        @Override
        public void close() {
            synchronized (lock) {
                endAttempt();
                stopWaiting();
            }
        }

        private String describeOwner() {
            return "its owner " + tried.owner().id() + " at " + tried.owner().address();
        }

        private CompletableFuture<Route> retry(String failure) {
            synchronized (lock) {
                endAttempt();
                this.failure = failure;
                backoff = BACKOFFS.schedule(this::skipBackoff, backoffMs, TimeUnit.MILLISECONDS);
                backoffMs = Math.min(backoffMs * 2, BACKOFF_MS_MAX);
            }
            return awaitRoute();
        }

        private CompletableFuture<Route> awaitRoute() {
            CompletableFuture<Route> future = new CompletableFuture<>();
            synchronized (lock) {
                next = future;
                waiting.add(this);
            }
            advance();
            return future;
        }

        /** Begins the next attempt, if the call waits for one and may make it. */
        private void advance() {
            CompletableFuture<Route> future;
            Route route;
            synchronized (lock) {
                future = next;
                if (future == null) {
                    return;
                }
                route = isClosed ? null : table.route(key);
                if (route != null && (backoff == null || !route.isSameAs(tried))) {
                    tried = route;
                    counted = table.callsOn(route);
                    counted.open.incrementAndGet();
                } else if (!isClosed) {
                    return;
                }
                stopWaiting();
            }
            if (route == null) {
                future.completeExceptionally(new IllegalStateException("the router of the shard set " + set + " is closed"));
            } else {
                future.complete(route);
            }
        }

        private void endAttempt() {
            if (counted != null) {
                counted.open.decrementAndGet();
                counted = null;
            }
        }

        private void stopWaiting() {
            cancelBackoff();
            next = null;
            waiting.remove(this);
        }

        private void cancelBackoff() {
            if (backoff != null) {
                backoff.cancel(false);
                backoff = null;
            }
        }
    }

    private Route await(CompletableFuture<Route> next, long timeoutMs, Attempts attempts) throws RosterException {
        try {
            return next.get(timeoutMs, TimeUnit.MILLISECONDS);
        } catch (TimeoutException e) {
            throw timedOut(attempts);
        } catch (ExecutionException e) {
            throw new IllegalStateException(e.getCause().getMessage(), e);
        } catch (InterruptedException e) {
            RosterException interrupted = Call.interrupted("the owner of a key in the set " + set, e);
            interrupted.mayHaveApplied = false;
            throw interrupted;
        }
    }

    private static RosterException timedOut(Attempts attempts) {
        attempts.close();
        return new RosterException("timed out for " + attempts.describe(), "timeout", 0, true, null);
    }

    private void wakeCalls() {
        List<Attempts> calls;
        synchronized (lock) {
            calls = new ArrayList<>(waiting);
        }
        calls.forEach(Attempts::advance);
    }

    /** Reads the set, and returns an empty table for it. */
    private RouteTable readSet() throws RosterException {
        JsonObject view = new Call(nodes, "GET", Call.path("shard-sets", set)).send();
        if (!view.has("route_keys") || !view.get("route_keys").getAsBoolean()) {
            throw new RosterException(Keys.routesNoKeys(set), "invalid-request", 0, false, null);
        }
        int keyShards = view.getAsJsonObject("counts").get("shards").getAsInt();
        return new RouteTable(nodes, set, view.get("workers").getAsString(), keyShards);
    }

    /** Fills a table, and keeps it up to date from then on. */
    private void load(RouteTable empty) throws RosterException {
        empty.subscription.start("instance,worker", ownApp, (events, isInitial) -> {
            synchronized (lock) {
                empty.apply(events, isInitial);
            }
            wakeCalls();
        }, new Watch.Progress() { });
    }

    private void discard(RouteTable unused) throws RosterException {
        synchronized (lock) {
            unused.abandon();
        }
        unused.subscription.close();
    }

    /** Reads the set again while its table is empty, because it may have been created anew. */
    private void followSet() {
        Warning warning = new Warning("cannot route the keys of " + set + "; retrying");
        while (Call.sleep(READ_SET_EVERY_MS) && !isClosed) {
            try {
                if (hasEmptyTable()) {
                    adopt(readSet());
                }
                setFailure = null;
                warning.clear();
            } catch (RosterException e) {
                setFailure = e;
                warning.log(e);
            }
        }
    }

    private boolean hasEmptyTable() {
        synchronized (lock) {
            return table.isEmpty();
        }
    }

    /** Switches to another table, unless the current one already watches the same workers. */
    private void adopt(RouteTable fresh) throws RosterException {
        synchronized (lock) {
            if (fresh.app.equals(table.app)) {
                table.keyShards = table.isEmpty() ? fresh.keyShards : table.keyShards;
                return;
            }
        }
        load(fresh);
        RouteTable unused = fresh;
        synchronized (lock) {
            if (!isClosed) {
                unused = table;
                table = fresh;
            }
        }
        wakeCalls();
        discard(unused);
    }
}
