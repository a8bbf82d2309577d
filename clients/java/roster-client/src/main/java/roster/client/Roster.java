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
 * The client of a Roster cluster. Threads may share it. A call goes to one node after the other, for 5 s, before it
 * throws a {@link RosterException}. The client has nothing to close; what its methods return has.
 *
 * <p>An interrupt ends a call at once, with a {@link RosterException}; its request may still take effect. The thread
 * stays interrupted, and can close what it has: each call that does not wait then asks one node.
 */
public final class Roster {
    private final Nodes nodes;
    private final String app;
    private final String zone;

    /** @param app the app that this process belongs to, which the apps that it follows show; may be null */
    public Roster(Nodes nodes, String app) {
        this(nodes, app, "");
    }

    /** @param zone that of this process, to which {@link Instances#choose} keeps if an app's policy says so; may be empty */
    public Roster(Nodes nodes, String app, String zone) {
        this.nodes = nodes;
        this.app = app;
        this.zone = zone;
    }

    /**
     * Returns a client with the settings in {@code ROSTER_ENDPOINT}, {@code ROSTER_TOKEN_FILE},
     * {@code ROSTER_CA_FILE} and {@code ROSTER_ZONE}. The default nodes are those of {@code roster dev}.
     */
    public static Roster fromEnvironment(String app) {
        String endpoints = System.getenv().getOrDefault("ROSTER_ENDPOINT", "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403");
        Nodes nodes = new Nodes(endpoints, System.getenv("ROSTER_TOKEN_FILE"), System.getenv("ROSTER_CA_FILE"));
        return new Roster(nodes, app, System.getenv().getOrDefault("ROSTER_ZONE", ""));
    }

    /** Registers an instance, in place of any process that has its id, and sends its heartbeats. */
    public Registration register(Instance instance) throws RosterException {
        return new Registration(nodes, instance);
    }

    /**
     * Like {@link #register}, but leaves a live instance with that id alone.
     *
     * @throws RosterException with the code {@code instance-exists} if there is one. If the exception also says
     *                         {@code mayHaveApplied}, that may come from this call, and expires after its TTL
     */
    public Registration registerIfAbsent(Instance instance) throws RosterException {
        return new Registration(nodes, instance, true);
    }

    /**
     * Begins to watch any objects, and returns at once. If the listener throws, it gets the same events again, after
     * a pause that grows from 0.1 s to 5 s.
     *
     * @param query the encoded parameters of {@code GET /v1/watch} that select them, such as {@code kind=document&app=pay}
     */
    public Watch watch(String query, Watch.Listener listener) {
        AtomicInteger failures = new AtomicInteger();
        return new Watch(nodes, query, (events, isInitial) -> {
            List<String> texts = new ArrayList<>();
            events.forEach(event -> texts.add(event.toString()));
            if (!Background.notify(() -> listener.changed(texts, isInitial))) {
                Call.sleep(Math.min(100 << Math.min(failures.getAndIncrement(), 6), Call.RETRY_MS));
                throw new IllegalStateException("the listener has failed");
            }
            failures.set(0);
        }, null);
    }

    /**
     * Keeps the instances of an app in memory, and returns once it has them. The app need not exist yet.
     *
     * @throws RosterException if no node answers. A rejection, such as {@code forbidden}, comes after one request to each
     */
    public Instances follow(String app) throws RosterException {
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
     * @param ttl the time after which the lock of a process that has died passes on
     */
    public Lock lock(String name, Duration ttl) throws RosterException {
        return new Lock(nodes, Call.path("locks", name), "/acquire", object("mode", "exclusive"), ttl);
    }

    /** Like {@link #lock}, for a lock that others may share. */
    public Lock sharedLock(String name, Duration ttl) throws RosterException {
        return new Lock(nodes, Call.path("locks", name), "/acquire", object("mode", "shared"), ttl);
    }

    /** Like {@link #lock}, for the leadership of an election, which publishes the value of its leader. */
    public Lock candidacy(String election, String value, Duration ttl) throws RosterException {
        return new Lock(nodes, Call.path("elections", election), "/campaign", object("value", value), ttl);
    }

    /**
     * Follows an election. The listener gets the leader's value at first and when it changes; nothing without one. A
     * slow listener skips to the newest value.
     */
    public Follower<Optional<String>> followLeader(String election, Consumer<Optional<String>> listener) {
        Follower<Optional<String>> follower = new Follower<>();
        Notifier notifier = new Notifier(() -> {
            if (follower.isOpen.get()) {
                listener.accept(follower.get());
            }
        }, CompletableFuture.completedFuture(null));
        follower.start(Call.path("elections", election), view -> {
            Optional<String> value = Optional.ofNullable(view).map(it -> it.get("value"))
                .filter(JsonElement::isJsonPrimitive).map(JsonElement::getAsString);
            if (!value.equals(follower.newest.getAndSet(value))) {
                notifier.changed();
            }
        });
        return follower;
    }

    /** Reads the ring of an app, and follows it. While the ring is deleted, the last one stays. */
    public Follower<Ring> followRing(String app) throws RosterException {
        String path = Call.path("apps", app, "ring");
        Follower<Ring> follower = new Follower<>();
        follower.newest.set(new Ring(new Call(nodes, "GET", path).send()));
        follower.start(path, view -> {
            if (view != null && view.get("epoch").getAsLong() > follower.get().epoch()) {
                follower.newest.set(new Ring(view));
            }
        });
        return follower;
    }

    /** Registers a worker, an instance of the app of a shard set's workers, and works on the shards that it gets. */
    public ShardWorker work(String set, Instance worker, ShardWorker.Listener listener) throws RosterException {
        return new ShardWorker(nodes, set, worker, listener);
    }

    /** The newest value of something in the cluster, without a request. While no node answers, the last one stays. */
    public final class Follower<T> implements Supplier<T>, AutoCloseable {
        private final AtomicReference<T> newest = new AtomicReference<>();
        private final AtomicBoolean isOpen = new AtomicBoolean(true);

        private Follower() {
        }

        /** @param reader gets the object, or null if it does not exist */
        private void start(String path, Consumer<JsonObject> reader) {
            Background.start("follower", () -> Background.poll(() -> new Call(nodes, "GET", path), isOpen::get,
                (view, failure) -> (failure == null || failure.status == 404) && Background.notify(() -> reader.accept(view))));
        }

        /** Returns null before the first response of a node. */
        @Override
        public T get() {
            return newest.get();
        }

        @Override
        public void close() {
            isOpen.set(false);
        }
    }

    private static JsonObject object(String field, String value) {
        JsonObject object = new JsonObject();
        object.addProperty(field, value);
        return object;
    }
}
