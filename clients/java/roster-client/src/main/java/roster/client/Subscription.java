package roster.client;

import com.google.gson.JsonObject;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.BiConsumer;
import java.util.function.Supplier;

/** A watch of an app for which drains wait. It acknowledges them once the calls to former targets have ended. */
final class Subscription {
    /** The maximum time for which in-flight calls to a former target delay a drain. */
    private static final long CALLS_END_WITHIN_MS = 5_000;

    /** Counts the in-flight calls to one target: an incarnation of an instance, or the holder of a shard. */
    static class Calls {
        final AtomicInteger open = new AtomicInteger();
        volatile boolean isFormer;
        /** Set when the target gets no more calls. Until this deadline, drains wait for its calls. */
        private long countUntilMs;

        private boolean areOver() {
            return open.get() == 0 || Call.nowMs() >= countUntilMs;
        }
    }

    private final Nodes nodes;
    private final String app;
    private final String id = Watch.newSubscriberId();
    private final Supplier<CompletableFuture<Void>> notifyListeners;
    private volatile Watch watch;

    // Only the watch thread uses these fields.
    private final List<Calls> former = new ArrayList<>();
    private CompletableFuture<Void> listenersNotified = CompletableFuture.completedFuture(null);

    /**
     * @param notifyListeners returns a future that completes when the application knows of all changes so far. An
     *     acknowledgement waits for it
     */
    Subscription(Nodes nodes, String app, Supplier<CompletableFuture<Void>> notifyListeners) {
        this.nodes = nodes;
        this.app = app;
        this.notifyListeners = notifyListeners;
    }

    /**
     * Starts the watch, and returns when {@code changed} has received the initial state.
     *
     * @param ownApp the app that this process belongs to, or null
     */
    void start(String kinds, String ownApp, BiConsumer<List<JsonObject>, Boolean> changed, Watch.Progress progress)
            throws RosterException {
        String query = "kind=" + kinds + "&app=" + Nodes.encode(app)
            + "&subscriber=" + Nodes.encode(id) + (ownApp == null ? "" : "&subscriber_app=" + Nodes.encode(ownApp));
        watch = new Watch(nodes, query, changed, this::onAckRequest, progress);
        try {
            watch.loaded.get();
        } catch (InterruptedException e) {
            watch.close();
            throw Call.interrupted("the instances of " + app, e);
        } catch (ExecutionException e) {
            watch.close();
            throw e.getCause() instanceof RosterException ? (RosterException) e.getCause()
                : Call.noResponse("cannot watch " + app + ": " + e.getCause().getMessage(), e);
        }
    }

    Watch watch() {
        return watch;
    }

    /** Makes drains wait for the calls to a target that gets no more of them. Call this in the watch's thread. */
    void retire(Calls calls) {
        calls.isFormer = true;
        calls.countUntilMs = Call.nowMs() + CALLS_END_WITHIN_MS;
        former.removeIf(Calls::areOver);
        former.add(calls);
    }

    void close() throws RosterException {
        watch.close();
        new Call(nodes, "DELETE", Call.path("subscribers", id)).send();
    }

    private void onAckRequest(long revision) {
        // Requests must not pile up behind a listener that hangs. The node asks again.
        if (listenersNotified.isDone()) {
            List<Calls> open = new ArrayList<>(former);
            listenersNotified = notifyListeners.get();
            listenersNotified.thenRunAsync(() -> acknowledge(revision, open), Background.THREADS);
        }
    }

    private void acknowledge(long revision, List<Calls> former) {
        while (!former.stream().allMatch(Calls::areOver)) {
            Call.sleep(5);
        }
        JsonObject body = new JsonObject();
        body.addProperty("revision", revision);
        try {
            new Call(nodes, "PUT", Call.path("subscribers", id)).body(body).send();
        } catch (RosterException e) {
            Background.LOG.fine("cannot acknowledge a drain; the node will ask again: " + e.getMessage());
        }
    }
}
