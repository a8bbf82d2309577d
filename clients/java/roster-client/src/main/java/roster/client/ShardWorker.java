package roster.client;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.stream.Collectors;
import roster.client.ShardFeed.Assignment;
import roster.client.ShardFeed.View;

/** A worker of a shard set. Implements the protocol in docs/guides/shards.md. */
public final class ShardWorker implements AutoCloseable {
    private static final int SHARDS_PER_REQUEST = 10_000;
    private static final long RETRY_MS = 200;
    private static final long REPORT_COSTS_EVERY_MS = 10_000;
    /** How long a request waits for a shard that is starting or stopping. */
    private static final Duration ADMISSION_WAIT_MAX = Duration.ofSeconds(5);

    /**
     * Callbacks for the work on a shard. Each assignment gets {@code prepare}, and then either {@code start} and {@code
     * stop}, or {@code discard}. Callbacks for the same shard never overlap, but callbacks for different shards run
     * concurrently.
     *
     * <p>If {@code prepare}, {@code start} or {@code stop} throws, it is assumed to have had no effect and is retried.
     * After three failures of {@code prepare} or of {@code start}, the worker reports the error, and the shard goes to
     * another worker.
     */
    public interface Listener {
        /**
         * Loads what the work on a shard needs. In a set with {@code "handover":"prepare"}, another worker runs the
         * shard meanwhile, so this must not write to the shard's data. The thread is interrupted if the shard is taken
         * away, or after the set's {@code prepare_timeout}. Up to 256 shards are prepared at once.
         *
         * @param shard keep it to report the shard's cost, or a failure of its work
         */
        default void prepare(Shard shard) throws Exception {
        }

        /** Frees what {@link #prepare} has loaded, or has begun to load, for a shard that will not start. */
        default void discard(Shard shard) {
        }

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

        /**
         * Returns how long the work needs after {@link #start} to take effect. In a set with {@code
         * "handover":"overlap"}, the previous worker goes on for that long. Called once, when the worker is created.
         */
        default Duration overlap() {
            return Duration.ZERO;
        }
    }

    /** An assignment that is revoked or has failed. Work on it is never resumed. */
    private static final class Release {
        final String shard;
        final long token;
        // Only the thread that sends releases changes these fields.
        /** Null unless the shard has failed. */
        String error;
        volatile boolean isConfirmed;

        Release(String shard, long token, String error) {
            this.shard = shard;
            this.token = token;
            this.error = error;
        }
    }

    private final Nodes nodes;
    private final String set;
    private final String id;
    private final String path;
    private final Duration overlap;
    private final ShardTask.Context context;
    private final Registration registration;
    private final ShardFeed feed;
    /** Only the thread that sends releases uses this. */
    private final Warning reportWarning;
    /** Maps each shard's name to the latest task for that shard. An entry is removed once its task has ended. */
    private final Map<String, ShardTask> tasks = new HashMap<>();
    /** The assignments that are to be released, by shard, for as long as the cluster lists them. */
    private final Map<String, Release> spent = new HashMap<>();
    /** The assignments that other workers still hold, by shard. */
    private final Map<String, Assignment> incoming = new HashMap<>();
    /** The worker's lease for the shards that it is currently processing. All work stops when this lease ends. */
    private volatile Lease served;
    /** Whether a shard may have become ready or releasable since the last reports began. */
    private boolean hasNews;
    private volatile boolean isClosed;
    /** True while {@link #close} waits for the cluster to confirm the deregistration. */
    private boolean isDeregistering;
    /** The latest assignments, whether their set routes keys, and the number of shards in the last set that did. */
    private View view = View.EMPTY;
    private boolean routesKeys = true;
    private int keyShards;

    ShardWorker(Nodes nodes, String set, Instance worker, Listener listener) throws RosterException {
        this.nodes = nodes;
        this.set = set;
        this.id = worker.id();
        this.path = Call.path("shard-sets", set, "workers", worker.id());
        overlap = listener.overlap();
        context = new ShardTask.Context(listener, this::fail);
        feed = new ShardFeed(nodes, set, worker, this::apply);
        reportWarning = new Warning("cannot hand over shards of " + path + "; retrying");
        registration = new Registration(nodes, worker);
        registration.onEnded(rejection -> isClosed = true);
        Background.start("shards", this::run);
        Background.start("shard-reports", this::reportProgress);
        Background.start("shard-costs", this::reportCosts);
    }

    /**
     * Returns the worker's registration. Use it to find out whether another process has taken over the worker's id, or
     * to {@link Registration#drain drain} the worker.
     */
    public Registration registration() {
        return registration;
    }

    /**
     * The guard of a set that routes keys. Call it before any work for a request, and close the result afterwards.
     *
     * <p>A request is admitted only after {@link Listener#start} has returned for the key's shard, and {@link
     * Listener#stop} is not called before the result is closed.
     *
     * @param timeout how long to wait while the shard is starting or stopping. The wait never exceeds 5 s
     * @throws NotOwnerException     if this worker does not run the shard, or the thread is interrupted while it waits.
     *                               Tell the caller so, whose {@link Router} then retries
     * @throws IllegalStateException if the worker's shards are of a set that does not route keys. No retry can fix that
     */
    public synchronized Admission admit(byte[] key, Duration timeout) throws NotOwnerException {
        long untilMs = Call.nowMs() + (timeout.compareTo(ADMISSION_WAIT_MAX) < 0 ? timeout : ADMISSION_WAIT_MAX).toMillis();
        while (true) {
            if (!routesKeys) {
                throw new IllegalStateException(Keys.routesNoKeys(set));
            }
            if (keyShards == 0) {
                throw new NotOwnerException("worker " + id + " holds no shards of the set " + set);
            }
            String shard = Keys.shardOf(key, keyShards);
            ShardTask task = tasks.get(shard);
            if (task != null && !incoming.containsKey(shard) && task.beginRequest()) {
                return new Admission(task);
            }
            // A deregistration ends the lease before the caller can learn the next owner.
            if (!served.isSafe() && !isDeregistering) {
                throw rejection("has no lease for", shard);
            }
            Release release = spent.get(shard);
            if (!view.shards.containsKey(shard) || release != null && release.isConfirmed) {
                throw rejection("does not hold", shard);
            }
            if (!awaitChange(untilMs)) {
                throw rejection(release != null || isClosed ? "is still stopping" : "is still starting", shard);
            }
        }
    }

    /** Like {@link #admit(byte[], Duration)}, for the UTF-8 encoding of the key, and with the longest wait. */
    public Admission admit(String key) throws NotOwnerException {
        return admit(Keys.bytes(key), ADMISSION_WAIT_MAX);
    }

    /**
     * Lets the admitted requests finish, stops all work and deregisters the worker. Its shards are unserved until other
     * workers have started them. To hand them over first, {@link Registration#drain drain} the {@link #registration}
     * before this call.
     *
     * @throws IllegalStateException if some work has not stopped within the TTL. The worker then keeps its shards, and
     *                               you can call this method again
     */
    @Override
    public void close() throws RosterException {
        isClosed = true;
        List<ShardTask> all = revokeAll();
        try {
            CompletableFuture.allOf(all.stream().map(task -> task.ended).toArray(CompletableFuture<?>[]::new))
                .get(registration.current.lease.ttlMs, TimeUnit.MILLISECONDS);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new IllegalStateException("interrupted while stopping the work of " + path, e);
        } catch (ExecutionException | TimeoutException e) {
            // A prepare or discard that hangs is no reason to keep the shards.
            if (!all.stream().allMatch(task -> task.stopped.isDone())) {
                throw new IllegalStateException("some work of " + path + " has not stopped, so the worker keeps its shards", e);
            }
        }
        setDeregistering(true);
        try {
            registration.close();
        } finally {
            setDeregistering(false);
        }
    }

    private synchronized void setDeregistering(boolean isDeregistering) {
        this.isDeregistering = isDeregistering;
        notifyAll();
    }

    private NotOwnerException rejection(String why, String shard) {
        return new NotOwnerException("worker " + id + " " + why + " shard " + shard + " of the set " + set, shard);
    }

    /** Waits until a shard may have changed. Returns false if the time is over, or the thread is interrupted. */
    private synchronized boolean awaitChange(long untilMs) {
        long leftMs = untilMs - Call.nowMs();
        try {
            if (leftMs > 0) {
                wait(leftMs);
            }
            return leftMs > 0;
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            return false;
        }
    }

    private void run() {
        for (; !isClosed; Call.sleep(100)) {
            Registration.Incarnation current = registration.current;
            Lease lease = current.lease;
            if (lease.isSafe()) {
                served = lease;
                lease.onEnd(() -> revokeAllOf(lease));
                feed.follow(current.number, () -> !isClosed && lease.isSafe());
                revokeAllOf(lease);
            }
        }
    }

    /** Starts and stops work asynchronously to match {@code view}, the shards assigned to this worker. */
    private synchronized void apply(View view) {
        this.view = view;
        Assignment held = view.shards.values().stream().filter(listed -> !listed.isIncoming()).findAny().orElse(null);
        routesKeys = held == null || held.keyShards > 0;
        if (held != null) {
            keyShards = held.keyShards;
        }
        spent.values().removeIf(release -> !view.has(release.shard, release.token));
        incoming.clear();
        view.shards.forEach((shard, listed) -> {
            if (listed.isRevoking) {
                spent.putIfAbsent(shard, new Release(shard, listed.token, null));
            } else if (listed.isIncoming()) {
                incoming.put(shard, listed);
            }
        });
        tasks.forEach((shard, task) -> {
            if (spent.containsKey(shard) || !view.has(shard, task.shard.fencingToken())) {
                task.revoke();
            }
        });
        if (!isClosed && served.isSafe()) {
            view.shards.forEach((shard, listed) -> advance(shard, listed, view.prepareTimeoutMs));
        }
        wake();
    }

    /** Gives a listed shard a task if it needs one, and lets the task start the shard if the cluster allows that. */
    private void advance(String shard, Assignment listed, long prepareTimeoutMs) {
        if (spent.containsKey(shard)) {
            return;
        }
        ShardTask earlier = tasks.get(shard);
        if (earlier == null || earlier.isRevoked()) {
            ShardTask task = new ShardTask(context, shard, listed.token, served, earlier);
            tasks.put(shard, task);
            task.prepared.thenRun(this::wake);
            task.started.thenRun(this::wake);
            task.stopped.thenRun(this::wake);
            task.stoppedUnderOwnToken.thenRun(this::wake);
            task.ended.thenRun(() -> forget(task));
            task.begin(prepareTimeoutMs);
        }
        if (listed.mayStart()) {
            tasks.get(shard).allowStart();
        }
    }

    private synchronized void fail(ShardTask task, String error) {
        if (!task.isRevoked()) {
            Shard shard = task.shard;
            Background.LOG.warning("giving up shard " + shard.name() + " of " + path + ": " + error);
            spent.put(shard.name(), new Release(shard.name(), shard.fencingToken(), error));
            task.revoke();
            // Only the list tells whether an operator has raised prepare_timeout.
            feed.readAgain();
        }
    }

    private synchronized void forget(ShardTask task) {
        tasks.remove(task.shard.name(), task);
    }

    private synchronized void revokeAllOf(Lease lease) {
        tasks.values().stream().filter(task -> task.lease == lease).forEach(ShardTask::revoke);
        notifyAll();
    }

    private synchronized List<ShardTask> revokeAll() {
        tasks.values().forEach(ShardTask::revoke);
        return new ArrayList<>(tasks.values());
    }

    private synchronized void wake() {
        hasNews = true;
        notifyAll();
    }

    /** Releases the shards that have stopped, and reports those that are ready, until the worker is closed. */
    private void reportProgress() {
        while (!isClosed) {
            boolean isReleased = batches(releasable()).stream().allMatch(this::release);
            boolean isReported = batches(ready()).stream().allMatch(this::reportReady);
            if (isReleased && isReported) {
                awaitNews();
            } else {
                Call.sleep(RETRY_MS + Call.random(RETRY_MS));
            }
        }
    }

    private synchronized void awaitNews() {
        try {
            if (!hasNews) {
                wait(1_000);
            }
        } catch (InterruptedException e) {
            Background.LOG.fine("ignored an interrupt; releases of " + path + " continue until the worker is closed");
        }
        hasNews = false;
    }

    private synchronized List<Release> releasable() {
        return spent.values().stream().filter(it -> !it.isConfirmed && hasStopped(it)).collect(Collectors.toList());
    }

    /** A failed assignment does not wait for an earlier one that hangs, because that may be why it has failed. */
    private boolean hasStopped(Release release) {
        ShardTask task = tasks.get(release.shard);
        return task == null || (release.error == null ? task.stopped : task.stoppedUnderOwnToken).isDone();
    }

    /** Returns the unreported tasks of incoming shards that are prepared or, with overlap, have started. */
    private synchronized List<ShardTask> ready() {
        List<ShardTask> ready = new ArrayList<>();
        incoming.forEach((shard, listed) -> {
            ShardTask task = tasks.get(shard);
            boolean isAwaited = task != null && !task.isRevoked() && !task.isReportedReady;
            if (isAwaited && (listed.overlaps() ? task.started : task.prepared).isDone()) {
                ready.add(task);
            }
        });
        return ready;
    }

    /** Releases the shards. Returns false if the release must be retried. */
    private boolean release(List<Release> releases) {
        JsonArray shards = new JsonArray();
        for (Release release : releases) {
            JsonObject item = item(release.shard, release.token);
            if (release.error != null) {
                item.addProperty("error", release.error);
            }
            shards.add(item);
        }
        try {
            boolean isDone = post("/release", shards, new JsonObject());
            releases.forEach(release -> release.isConfirmed = isDone);
            // Requests wait for this.
            wake();
            return isDone;
        } catch (RosterException e) {
            if (e.code().equals("unknown-field")) {
                // Nodes of version 0.1 accept no errors.
                releases.forEach(release -> release.error = null);
            } else {
                reportWarning.log(e);
            }
            return false;
        }
    }

    /** Reports that the shards are ready. Returns false if the report must be retried. */
    private boolean reportReady(List<ShardTask> ready) {
        JsonArray shards = new JsonArray();
        ready.forEach(task -> shards.add(item(task.shard.name(), task.shard.fencingToken())));
        JsonObject body = new JsonObject();
        // Only with overlap does an incoming shard start.
        if (ready.stream().anyMatch(task -> task.started.isDone())) {
            body.addProperty("delay", overlap.toMillis() + "ms");
        }
        try {
            boolean isDone = post("/ready", shards, body);
            ready.forEach(task -> task.isReportedReady = isDone);
            return isDone;
        } catch (RosterException e) {
            reportWarning.log(e);
            return false;
        }
    }

    /** Returns whether nothing is left to do for any of the shards, which is also so for an outdated fencing token. */
    private boolean post(String action, JsonArray shards, JsonObject body) throws RosterException {
        body.add("shards", shards);
        JsonObject response = new Call(nodes, "POST", path + action).body(body).send();
        reportWarning.clear();
        for (JsonElement result : response.getAsJsonArray("results")) {
            JsonElement code = result.getAsJsonObject().get("code");
            if (code != null && !code.getAsString().equals("stale-fencing-token")) {
                return false;
            }
        }
        return true;
    }

    private static JsonObject item(String shard, long token) {
        JsonObject item = new JsonObject();
        item.addProperty("shard", shard);
        item.addProperty("fencing_token", token);
        return item;
    }

    /** Reports the latest costs periodically, until the worker is closed. */
    private void reportCosts() {
        Warning warning = new Warning("cannot report the costs of the shards of " + path);
        while (Call.sleep(REPORT_COSTS_EVERY_MS) && !isClosed) {
            batches(shardsWithCosts()).forEach(shards -> reportCosts(shards, warning));
        }
    }

    private synchronized List<Shard> shardsWithCosts() {
        return tasks.values().stream().filter(task -> !task.isRevoked() && task.shard.cost != null)
            .map(task -> task.shard).collect(Collectors.toList());
    }

    private void reportCosts(List<Shard> shards, Warning warning) {
        JsonObject costs = new JsonObject();
        shards.forEach(shard -> costs.addProperty(shard.name(), shard.cost));
        JsonObject body = new JsonObject();
        body.add("costs", costs);
        try {
            new Call(nodes, "POST", path + "/costs").body(body).send();
            warning.clear();
        } catch (RosterException e) {
            // A shard may have just moved away. The next report will not have it.
            if (!e.code().equals("not-holder")) {
                warning.log(e);
            }
        }
    }

    /** Splits a list into parts that fit into one request each. */
    private static <T> List<List<T>> batches(List<T> items) {
        List<List<T>> batches = new ArrayList<>();
        for (int from = 0; from < items.size(); from += SHARDS_PER_REQUEST) {
            batches.add(items.subList(from, Math.min(from + SHARDS_PER_REQUEST, items.size())));
        }
        return batches;
    }
}
