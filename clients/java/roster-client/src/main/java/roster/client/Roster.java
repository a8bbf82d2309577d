package roster.client;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * A thread-safe client of a Roster cluster. A call fails over from node to node for up to 5 s before it throws a {@link
 * RosterException}. The client itself does not need to be closed, but the objects that it returns do.
 *
 * <p>An interrupt aborts a call immediately with a {@link RosterException}; the request may still take effect. The
 * thread's interrupt flag stays set. While the flag is set, each call makes a single attempt on one node, which lets
 * the thread close its resources. Long polls are an exception: they fail immediately.
 */
public final class Roster {
    private final Nodes nodes;
    private final String app;
    private final String zone;

    /**
     * @param app the name of the app that this process belongs to; may be null. When this process watches another app,
     * it is listed under this name among that app's subscribers
     */
    public Roster(Nodes nodes, String app) {
        this(nodes, app, "");
    }

    /**
     * @param zone the zone of this process, or an empty string. If an app's policy enables zone-aware routing,
     *     {@link Instances#choose} prefers instances in this zone.
     */
    public Roster(Nodes nodes, String app, String zone) {
        this.nodes = nodes;
        this.app = app;
        this.zone = zone;
    }

    /**
     * Returns a client configured by the environment variables {@code ROSTER_ENDPOINT}, {@code ROSTER_TOKEN_FILE},
     * {@code ROSTER_CA_FILE} and {@code ROSTER_ZONE}. The endpoints default to the addresses that {@code roster dev}
     * listens on.
     */
    public static Roster fromEnvironment(String app) {
        String endpoints = System.getenv().getOrDefault("ROSTER_ENDPOINT", "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403");
        Nodes nodes = new Nodes(endpoints, System.getenv("ROSTER_TOKEN_FILE"), System.getenv("ROSTER_CA_FILE"));
        return new Roster(nodes, app, System.getenv().getOrDefault("ROSTER_ZONE", ""));
    }

    /** Registers an instance, replacing any live instance with the same id, and sends its heartbeats. */
    public Registration register(Instance instance) throws RosterException {
        return new Registration(nodes, instance);
    }

    /**
     * Like {@link #register}, but does not replace a live instance with the same id.
     *
     * @throws RosterException with the code {@code instance-exists} if there is such an instance. If
     *                         {@code mayHaveApplied} is true, an earlier attempt of this call may have created that
     *                         instance, which then expires after its TTL
     */
    public Registration registerIfAbsent(Instance instance) throws RosterException {
        return new Registration(nodes, instance, true);
    }

    /**
     * Starts a watch of arbitrary objects and returns immediately. If the listener throws, it receives the same events
     * again after a backoff that grows from 0.1 s to 5 s.
     *
     * @param query the encoded parameters of {@code GET /v1/watch} that select the objects, such as
     *     {@code kind=document&app=pay}
     */
    public Watch watch(String query, Watch.Listener listener) {
        AtomicInteger failures = new AtomicInteger();
        return new Watch(nodes, query, (events, isInitial) -> {
            List<String> lines = new ArrayList<>();
            events.forEach(event -> lines.add(event.toString()));
            if (!Background.notify(() -> listener.changed(lines, isInitial))) {
                Call.sleep(Math.min(100 << Math.min(failures.getAndIncrement(), 6), Call.RETRY_MS));
                throw new IllegalStateException("the listener has failed");
            }
            failures.set(0);
        }, null, new Watch.Progress() { });
    }

    /**
     * Creates a cache that watches the instances of an app. Returns once the initial instance list has arrived. The app
     * does not have to exist yet.
     *
     * @throws RosterException if no node responds, or if the watch is rejected, for example with {@code forbidden}.
     *                         If the watch is rejected, each node is tried once before this method throws
     */
    public Instances watchInstances(String app) throws RosterException {
        return new Instances(nodes, app, this.app, zone);
    }

    /** Returns the names of the apps that the token may read. */
    public List<String> apps() throws RosterException {
        List<String> apps = new ArrayList<>();
        JsonObject page;
        do {
            String after = apps.isEmpty() ? null : apps.get(apps.size() - 1);
            page = new Call(nodes, "GET", Call.path("apps")).query("limit", 10_000).query("after", after).send();
            page.getAsJsonArray("apps").forEach(line -> apps.add(line.getAsJsonObject().get("app").getAsString()));
        } while (!page.get("next_cursor").isJsonNull());
        return apps;
    }

    /**
     * Prepares a request for an exclusive lock; {@link Lock#acquire} waits for it.
     *
     * @param ttl the time after which the lock is released if its holder dies
     */
    public Lock lock(String name, Duration ttl) throws RosterException {
        return new Lock(nodes, Call.path("locks", name), "/acquire", object("mode", "exclusive"), ttl);
    }

    /** Like {@link #lock}, but requests the lock in shared mode. */
    public Lock sharedLock(String name, Duration ttl) throws RosterException {
        return new Lock(nodes, Call.path("locks", name), "/acquire", object("mode", "shared"), ttl);
    }

    /**
     * Like {@link #lock}, but for an election. Acquiring the returned lock makes this process the leader. While this
     * process is the leader, other clients can read the given value.
     */
    public Lock candidacy(String election, String value, Duration ttl) throws RosterException {
        return new Lock(nodes, Call.path("elections", election), "/campaign", object("value", value), ttl);
    }

    /**
     * Watches the leader of an election. The listener receives the leader's current value and then each change; the
     * value is empty while there is no leader. A slow listener skips to the newest value. The watcher leaves a silent
     * node after 2 s.
     */
    public Watcher<Optional<String>> watchLeader(String election, Consumer<Optional<String>> listener) {
        Watcher<Optional<String>> watcher = new Watcher<>();
        Notifier notifier = new Notifier(() -> {
            if (watcher.isOpen.get()) {
                listener.accept(watcher.get());
            }
        }, CompletableFuture.completedFuture(null));
        watcher.readOnEachChange(Call.path("elections", election), "election=" + Nodes.encode(election), view -> {
            Optional<String> value = Optional.ofNullable(view).map(it -> it.get("value"))
                .filter(JsonElement::isJsonPrimitive).map(JsonElement::getAsString);
            if (!value.equals(watcher.newest.getAndSet(value))) {
                notifier.changed();
            }
        });
        return watcher;
    }

    /**
     * Reads the ring of an app and keeps it up to date. If the ring is deleted, the watcher keeps returning the last
     * known ring.
     */
    public Watcher<Ring> watchRing(String app) throws RosterException {
        String path = Call.path("apps", app, "ring");
        Watcher<Ring> watcher = new Watcher<>();
        watcher.newest.set(new Ring(new Call(nodes, "GET", path).send()));
        watcher.start(path, view -> {
            if (view != null && view.get("epoch").getAsLong() > watcher.get().epoch()) {
                watcher.newest.set(new Ring(view));
            }
        });
        return watcher;
    }

    /**
     * Registers {@code worker} and processes the shards assigned to it. The instance must belong to the shard set's
     * worker app.
     */
    public ShardWorker work(String set, Instance worker, ShardWorker.Listener listener) throws RosterException {
        return new ShardWorker(nodes, set, worker, listener);
    }

    /**
     * Creates a router, which finds the owners of keys in a shard set. Returns once its table has arrived.
     *
     * @throws RosterException with the code {@code unknown-shard-set} if the set does not exist, with {@code
     *                         invalid-request} if it does not route keys, or as {@link #watchInstances} does
     */
    public Router route(String set) throws RosterException {
        return new Router(nodes, set, app);
    }

    /**
     * A local copy of a value in the cluster, updated in the background. While no node responds, it keeps the last
     * known value.
     */
    public final class Watcher<T> implements Supplier<T>, AutoCloseable {
        private final AtomicReference<T> newest = new AtomicReference<>();
        private final AtomicBoolean isOpen = new AtomicBoolean(true);
        /** Null if the watcher uses a long poll. */
        private volatile Watch watch;

        private Watcher() {
        }

        /**
         * Starts watching the object at {@code path} in the background.
         *
         * @param reader called with the object's current value, or with null if the object does not exist
         */
        private void start(String path, Consumer<JsonObject> reader) {
            Background.start("watcher", () -> Background.poll(() -> new Call(nodes, "GET", path), isOpen::get,
                (view, failure) -> (failure == null || failure.status == 404) && Background.notify(() -> reader.accept(view))));
        }

        /** Like {@link #start}, but learns of changes from a watch with the given filter. */
        private void readOnEachChange(String path, String filter, Consumer<JsonObject> reader) {
            Notifier reads = new Notifier(() -> read(path, reader), CompletableFuture.completedFuture(null));
            watch = Watch.follow(nodes, filter, null, (events, isInitial) -> reads.changed());
        }

        /** Reads the object once, retrying for as long as the watcher is open. */
        private void read(String path, Consumer<JsonObject> reader) {
            for (; isOpen.get(); Call.pauseBeforeRetry()) {
                try {
                    reader.accept(new Call(nodes, "GET", path).onlyWhile(isOpen::get).send());
                    return;
                } catch (RosterException e) {
                    if (e.status == 404) {
                        reader.accept(null);
                        return;
                    }
                }
            }
        }

        /** Returns the newest known value without sending a request, or null before the first response. */
        @Override
        public T get() {
            return newest.get();
        }

        @Override
        public void close() {
            isOpen.set(false);
            if (watch != null) {
                watch.close();
            }
        }
    }

    private static JsonObject object(String field, String value) {
        JsonObject object = new JsonObject();
        object.addProperty(field, value);
        return object;
    }
}
