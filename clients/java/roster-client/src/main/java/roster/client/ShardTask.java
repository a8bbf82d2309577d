package roster.client;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.BiConsumer;
import java.util.logging.Level;

/** Calls the listener for one assignment: prepare, and then either start and stop, or discard. */
final class ShardTask {
    /** How often prepare or start may fail in a row before the shard is given up, and the pause between attempts. */
    private static final int ATTEMPTS = 3;
    private static final long ATTEMPTS_APART_MS = 1_000;
    private static final long STOP_RETRY_MS = 200;
    /** How long a shard waits for the end of its earlier task, unless prepare_timeout is shorter. */
    private static final long BLOCKED_MS_MAX = 30_000;
    private static final int CALLS_AT_ONCE = 256;

    /** What all tasks of a worker share. */
    static final class Context {
        private final ShardWorker.Listener listener;
        private final BiConsumer<ShardTask, String> onFailure;
        private final ScheduledExecutorService calls = pool("shard");
        /** Runs prepare and discard, which may be slow and must never delay a stop. */
        private final ScheduledExecutorService preparations = pool("prepare");

        Context(ShardWorker.Listener listener, BiConsumer<ShardTask, String> onFailure) {
            this.listener = listener;
            this.onFailure = onFailure;
        }

        private static ScheduledExecutorService pool(String name) {
            ScheduledThreadPoolExecutor pool =
                new ScheduledThreadPoolExecutor(CALLS_AT_ONCE, work -> Background.thread(name, work));
            pool.setKeepAliveTime(10, TimeUnit.SECONDS);
            pool.allowCoreThreadTimeOut(true);
            pool.setRemoveOnCancelPolicy(true);
            return pool;
        }
    }

    private interface Callback {
        void call() throws Exception;
    }

    final Shard shard;
    final Lease lease;
    final CompletableFuture<Void> prepared = new CompletableFuture<>();
    final CompletableFuture<Void> started = new CompletableFuture<>();
    /** Completes when neither this task nor an earlier one works on the shard or ever will, so it can be released. */
    final CompletableFuture<Void> stopped;
    /** Like {@link #stopped}, but ignores earlier tasks with another fencing token. */
    final CompletableFuture<Void> stoppedUnderOwnToken;
    /** Completes when the last callback has returned. */
    final CompletableFuture<Void> ended = new CompletableFuture<>();
    volatile boolean isReportedReady;

    private final Context context;
    private final CompletableFuture<Void> earlierEnded;
    private final CompletableFuture<Void> allowed = new CompletableFuture<>();
    private final CompletableFuture<Void> revoked = new CompletableFuture<>();
    /** Completes when the task is revoked and its last request has ended. */
    private final CompletableFuture<Void> requestsEnded = new CompletableFuture<>();
    private final CompletableFuture<Void> ownWorkStopped = new CompletableFuture<>();
    /** The thread that is in the listener's prepare, if any. */
    private Thread preparer;
    private boolean hasCalledStart;
    /** The number of admitted requests that are still running. */
    private int requests;

    /** @param earlier the previous task for this shard, or null if it has ended */
    ShardTask(Context context, String name, long token, Lease lease, ShardTask earlier) {
        this.context = context;
        this.lease = lease;
        shard = new Shard(name, token, error -> context.onFailure.accept(this, error));
        earlierEnded = earlier == null ? CompletableFuture.completedFuture(null) : earlier.ended;
        stopped = earlier == null ? ownWorkStopped : CompletableFuture.allOf(ownWorkStopped, earlier.stopped);
        boolean hasSameToken = earlier != null && earlier.shard.fencingToken() == token;
        stoppedUnderOwnToken =
            hasSameToken ? CompletableFuture.allOf(ownWorkStopped, earlier.stoppedUnderOwnToken) : ownWorkStopped;
    }

    /** Prepares the shard once the previous task has ended. A timeout of 0 means no limit. */
    void begin(long prepareTimeoutMs) {
        if (prepareTimeoutMs > 0) {
            failUnless(prepared, prepareTimeoutMs, "the shard was not prepared");
            failUnless(earlierEnded, BLOCKED_MS_MAX, "earlier work on the shard has not ended");
        }
        earlierEnded.thenRunAsync(() -> prepare(1), context.preparations);
    }

    /** Gives the shard up unless {@code event} happens in time. */
    private void failUnless(CompletableFuture<Void> event, long timeoutMs, String error) {
        if (!event.isDone()) {
            Future<?> timeout = context.calls.schedule(
                () -> shard.fail(error + " within " + timeoutMs + " ms"), timeoutMs, TimeUnit.MILLISECONDS);
            CompletableFuture.anyOf(event, revoked).thenRun(() -> timeout.cancel(false));
        }
    }

    /** Lets the task start the shard once it is prepared. */
    void allowStart() {
        allowed.complete(null);
    }

    /** Asks the task to end, and returns immediately. */
    void revoke() {
        boolean mayBeWorking;
        synchronized (this) {
            if (revoked.complete(null) && preparer != null) {
                preparer.interrupt();
            }
            mayBeWorking = hasCalledStart;
        }
        if (!mayBeWorking) {
            ownWorkStopped.complete(null);
        }
        checkRequests();
    }

    /** Counts a request, if the shard is running. Returns whether it is. */
    synchronized boolean beginRequest() {
        boolean isRunning = started.isDone() && isWanted();
        if (isRunning) {
            requests++;
        }
        return isRunning;
    }

    synchronized void endRequest() {
        requests--;
        checkRequests();
    }

    private synchronized void checkRequests() {
        if (isRevoked() && requests == 0) {
            requestsEnded.complete(null);
        }
    }

    boolean isRevoked() {
        return revoked.isDone();
    }

    /** Checks the lease too, because this process may have been paused since it read the assignment. */
    private boolean isWanted() {
        return !isRevoked() && lease.isSafe();
    }

    private synchronized boolean enterPrepare() {
        preparer = isWanted() ? Thread.currentThread() : null;
        return preparer != null;
    }

    private synchronized void leavePrepare() {
        preparer = null;
        // An interrupt that was meant for prepare must not reach a later callback.
        Thread.interrupted();
    }

    private synchronized boolean enterStart() {
        boolean isWanted = isWanted();
        hasCalledStart |= isWanted;
        return isWanted;
    }

    private void prepare(int attempt) {
        if (!enterPrepare()) {
            if (attempt == 1) {
                end();
            } else {
                discard();
            }
            return;
        }
        String error = errorOf("prepare", () -> context.listener.prepare(shard));
        leavePrepare();
        if (error == null) {
            prepared.complete(null);
            CompletableFuture.anyOf(allowed, revoked).thenRunAsync(() -> start(1), context.calls);
        } else {
            retryOrFail(attempt, error, context.preparations, () -> prepare(attempt + 1));
        }
    }

    private void start(int attempt) {
        if (!enterStart()) {
            discard();
            return;
        }
        String error = errorOf("start", () -> context.listener.start(shard.name(), shard.fencingToken()));
        if (error == null) {
            started.complete(null);
            requestsEnded.thenRunAsync(() -> stop(0), context.calls);
        } else {
            retryOrFail(attempt, error, context.calls, () -> start(attempt + 1));
        }
    }

    private void retryOrFail(int attempt, String error, ScheduledExecutorService pool, Runnable next) {
        if (attempt == ATTEMPTS) {
            shard.fail(error);
        }
        if (isRevoked()) {
            discard();
        } else {
            pool.schedule(next, ATTEMPTS_APART_MS, TimeUnit.MILLISECONDS);
        }
    }

    private void stop(int failures) {
        if (Background.notify(() -> context.listener.stop(shard.name(), shard.fencingToken()))) {
            end();
        } else {
            context.calls.schedule(() -> stop(failures + 1), STOP_RETRY_MS << Math.min(failures, 4), TimeUnit.MILLISECONDS);
        }
    }

    private void discard() {
        markStopped();
        context.preparations.execute(() -> {
            Background.notify(() -> context.listener.discard(shard));
            end();
        });
    }

    private void end() {
        markStopped();
        ended.complete(null);
    }

    private void markStopped() {
        revoke();
        ownWorkStopped.complete(null);
    }

    /** Calls the listener, and returns what it has thrown, or null. */
    private String errorOf(String name, Callback callback) {
        try {
            callback.call();
            return null;
        } catch (Throwable e) {
            Background.LOG.log(isRevoked() ? Level.FINE : Level.WARNING, "cannot " + name + " shard " + shard.name(), e);
            return e.toString();
        }
    }
}
