package roster.spring;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.cloud.client.DefaultServiceInstance;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.discovery.event.HeartbeatEvent;
import org.springframework.context.ApplicationEventPublisher;
import reactor.core.publisher.Mono;
import roster.client.Instance;
import roster.client.Instances;
import roster.client.Nodes;
import roster.client.Roster;
import roster.client.RosterException;
import roster.client.Watch;

/**
 * Finds the instances that may be called. The first request for an app begins to follow it; later ones read memory.
 *
 * <p>Until a node has answered, the lists are empty: after an exception, Spring would ask no other {@code DiscoveryClient}.
 */
public final class RosterDiscoveryClient implements DiscoveryClient, AutoCloseable {
    private static final Log LOG = LogFactory.getLog(RosterDiscoveryClient.class);
    /** The time between two reads of the names of the apps, and between two attempts to follow an app. */
    private static final long PAUSE_MS = 2_000;

    private final Roster roster;
    private final ApplicationEventPublisher events;
    private final ShutdownLimit limit;
    private final Map<String, Loaded<Instances>> caches = new ConcurrentHashMap<>();
    /** The {@code ip:port} of an app's instances in any state. Only for apps that are called through another registry. */
    private final Map<String, Loaded<Set<String>>> addresses = new ConcurrentHashMap<>();
    private final Loaded<List<String>> apps = new Loaded<>();
    /** Rises when the names of the apps change, and when an app without instances gets one. */
    private final AtomicLong changes = new AtomicLong();
    private final CountDownLatch closed = new CountDownLatch(1);

    RosterDiscoveryClient(Roster roster, ApplicationEventPublisher events, ShutdownLimit limit) {
        this.roster = roster;
        this.events = events;
        this.limit = limit;
    }

    /** What a thread of its own reads from Roster. Requests wait together for its first attempt, and for no later one. */
    private static final class Loaded<T> {
        private final AtomicBoolean isStarted = new AtomicBoolean();
        private final CompletableFuture<Void> tried = new CompletableFuture<>();
        volatile T value;

        /** Starts the loader, unless that is done. The result is empty while there is no value. */
        Mono<T> get(Runnable loader) {
            if (!isStarted.get() && !isStarted.getAndSet(true)) {
                Thread thread = new Thread(loader, "roster-discovery");
                thread.setDaemon(true);
                thread.start();
            }
            return tried.isDone() ? Mono.justOrEmpty(value) : Mono.fromFuture(tried.thenApply(done -> value));
        }

        void set(T loaded) {
            value = loaded;
            tried.complete(null);
        }

        void fail(Exception why) {
            if (!tried.isDone()) {
                LOG.warn("Going on without Roster's list until a node sends it: " + why.getMessage());
            }
            tried.complete(null);
        }
    }

    /** An instance for Spring. It is called with TLS if its metadata has {@code secure=true}. */
    static class Found extends DefaultServiceInstance {
        Found(Instance it) {
            super(it.id(), it.app(), it.ip(), it.port(), "true".equals(it.metadata().get("secure")), it.metadata());
        }
    }

    @Override
    public String description() {
        return "Roster";
    }

    /** Spring takes the instances of the first client that has some. As for the load balancer, that is this one. */
    @Override
    public int getOrder() {
        return DEFAULT_ORDER - 1;
    }

    @Override
    public List<ServiceInstance> getInstances(String app) {
        // `block` would reject an event loop, even if the list is in memory.
        return follow(app).map(RosterDiscoveryClient::found).defaultIfEmpty(List.of()).toFuture().join();
    }

    @Override
    public List<String> getServices() {
        return followApps().defaultIfEmpty(List.of()).toFuture().join();
    }

    /** Makes no request: a service that has its lists stays healthy while Roster is not. */
    @Override
    public void probe() {
    }

    static List<ServiceInstance> found(Instances cache) {
        return cache.list().stream().<ServiceInstance>map(Found::new).toList();
    }

    Mono<Instances> follow(String app) {
        // `computeIfAbsent` may take a lock even if the app is there.
        Loaded<Instances> known = caches.get(app);
        Loaded<Instances> cache = known != null ? known : caches.computeIfAbsent(app, name -> new Loaded<>());
        return cache.get(() -> load(app, cache));
    }

    Mono<List<String>> followApps() {
        return apps.get(this::pollApps);
    }

    /** Returns those of Spring's instances whose host and port no instance of the app has in Roster, in whatever state. */
    Mono<List<ServiceInstance>> unknown(String app, List<ServiceInstance> instances) {
        // Spring's list may have come from Roster, while it had instances.
        List<ServiceInstance> others = instances.stream().filter(it -> !(it instanceof Found)).toList();
        if (others.isEmpty()) {
            return Mono.just(others);
        }
        Loaded<Set<String>> known = addresses.computeIfAbsent(app, name -> new Loaded<>());
        return follow(app).flatMap(isReadable -> known.get(() -> watchAddresses(app, known)))
            .map(taken -> others.stream().filter(it -> !taken.contains(it.getHost() + ":" + it.getPort())).toList())
            .defaultIfEmpty(others);
    }

    private void watchAddresses(String app, Loaded<Set<String>> known) {
        Map<String, String> byId = new HashMap<>();
        Watch.Listener listener = (changes, isInitial) -> {
            if (isInitial) {
                byId.clear();
            }
            for (String change : changes) {
                JsonObject event = JsonParser.parseString(change).getAsJsonObject();
                JsonObject it = event.get("event").getAsString().equals("put") ? event.getAsJsonObject("value") : null;
                byId.compute(event.get("id").getAsString(),
                    (id, old) -> it == null || !it.has("ip") ? null : it.get("ip").getAsString() + ":" + it.get("port"));
            }
            known.set(Set.copyOf(byId.values()));
        };
        try (Watch watch = roster.watch("kind=instance&app=" + Nodes.encode(app), listener)) {
            while (pause()) {
                known.fail(new TimeoutException("no node has sent the addresses of " + app));
            }
        }
        known.tried.complete(null);
    }

    private void load(String app, Loaded<Instances> cache) {
        do {
            try {
                cache.set(roster.follow(app));
            } catch (RosterException | RuntimeException e) {
                cache.fail(e);
            }
        } while (cache.value == null && pause());
        if (closed.getCount() == 0) {
            unfollow(cache);
        } else if (cache.value != null) {
            AtomicBoolean wasEmpty = new AtomicBoolean(true);
            cache.value.addListener(instances -> {
                if (wasEmpty.getAndSet(instances.isEmpty()) && !instances.isEmpty()) {
                    changes.incrementAndGet();
                }
            });
        }
    }

    /** A {@link HeartbeatEvent} with a new value makes Spring Cloud Gateway look for apps again. */
    private void pollApps() {
        long announced = 0;
        do {
            try {
                List<String> names = List.copyOf(roster.apps());
                long count = names.equals(apps.value) ? changes.get() : changes.incrementAndGet();
                apps.set(names);
                if (count != announced) {
                    events.publishEvent(new HeartbeatEvent(this, count));
                    announced = count;
                }
            } catch (RosterException | RuntimeException e) {
                apps.fail(e);
            }
        } while (pause());
    }

    /** Returns false once this is closed. */
    private boolean pause() {
        try {
            return !closed.await(PAUSE_MS, TimeUnit.MILLISECONDS);
        } catch (InterruptedException e) {
            return false;
        }
    }

    private static void unfollow(Loaded<Instances> cache) {
        try {
            if (cache.value != null) {
                cache.value.close();
            }
        } catch (RosterException e) {
            LOG.info("Drains wait a little longer for this process: " + e.getMessage());
        }
    }

    @Override
    public void close() {
        closed.countDown();
        limit.run("the end of its subscriptions", () -> caches.values().forEach(RosterDiscoveryClient::unfollow));
    }
}
