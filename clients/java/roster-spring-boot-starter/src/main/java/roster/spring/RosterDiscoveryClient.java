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
 * Finds an app's available instances. The first request for an app starts a watch; later requests read from memory.
 *
 * <p>Until a node has responded, this client returns empty lists. It does not throw, because that would stop Spring
 * from asking other {@code DiscoveryClient}s.
 */
public final class RosterDiscoveryClient implements DiscoveryClient, AutoCloseable {
    private static final Log LOG = LogFactory.getLog(RosterDiscoveryClient.class);
    /** The interval between reads of the app names, and between attempts to watch an app. */
    private static final long PAUSE_MS = 2_000;

    private final Roster roster;
    private final ApplicationEventPublisher events;
    private final ShutdownLimit limit;
    private final Map<String, Loaded<Instances>> caches = new ConcurrentHashMap<>();
    /**
     * The {@code ip:port} addresses that are registered in Roster, by app. Includes instances that are not up. An app
     * is added to this map only when the load balancer looks the app up in a fallback service registry.
     */
    private final Map<String, Loaded<Set<String>>> addresses = new ConcurrentHashMap<>();
    private final Loaded<List<String>> apps = new Loaded<>();
    /** A counter that is incremented when the list of apps changes, or when an empty app gets an instance. */
    private final AtomicLong changes = new AtomicLong();
    private final CountDownLatch closed = new CountDownLatch(1);

    RosterDiscoveryClient(Roster roster, ApplicationEventPublisher events, ShutdownLimit limit) {
        this.roster = roster;
        this.events = events;
        this.limit = limit;
    }

    /** A value that a background thread loads from Roster. Requests wait for the first attempt, but not for retries. */
    private static final class Loaded<T> {
        private final AtomicBoolean isStarted = new AtomicBoolean();
        private final CompletableFuture<Void> tried = new CompletableFuture<>();
        volatile T value;

        /**
         * Returns the loaded value, or an empty {@code Mono} if no attempt to load it has succeeded yet. The first call
         * starts {@code loader} in a background thread.
         */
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
                LOG.warn("Continuing without Roster's list until a node sends it: " + why.getMessage());
            }
            tried.complete(null);
        }
    }

    /**
     * A Roster instance as a Spring {@code ServiceInstance}. Calls to the instance use TLS if its metadata contains
     * {@code secure=true}.
     */
    static class Found extends DefaultServiceInstance {
        Found(Instance it) {
            super(it.id(), it.app(), it.ip(), it.port(), "true".equals(it.metadata().get("secure")), it.metadata());
        }
    }

    @Override
    public String description() {
        return "Roster";
    }

    /**
     * Orders this client before other discovery clients, so that Roster takes precedence, as it does in load balancing.
     * Spring uses the first client that returns any instances.
     */
    @Override
    public int getOrder() {
        return DEFAULT_ORDER - 1;
    }

    @Override
    public List<ServiceInstance> getInstances(String app) {
        // `block` would throw on an event loop thread, even if the list is in memory.
        return watchInstances(app).map(RosterDiscoveryClient::found).defaultIfEmpty(List.of()).toFuture().join();
    }

    @Override
    public List<String> getServices() {
        return watchApps().defaultIfEmpty(List.of()).toFuture().join();
    }

    /**
     * Does nothing, so that a Roster outage does not make the application unhealthy. During an outage, the application
     * uses its cached instance lists.
     */
    @Override
    public void probe() {
    }

    static List<ServiceInstance> found(Instances cache) {
        return cache.list().stream().<ServiceInstance>map(Found::new).toList();
    }

    Mono<Instances> watchInstances(String app) {
        // `computeIfAbsent` may take a lock even if the app is there.
        Loaded<Instances> known = caches.get(app);
        Loaded<Instances> cache = known != null ? known : caches.computeIfAbsent(app, name -> new Loaded<>());
        return cache.get(() -> load(app, cache));
    }

    Mono<List<String>> watchApps() {
        return apps.get(this::pollApps);
    }

    /**
     * Returns those {@code instances} whose host and port are not registered in Roster for {@code app}. Any registered
     * instance counts as a match, even if it is not up.
     */
    Mono<List<ServiceInstance>> unknown(String app, List<ServiceInstance> instances) {
        // Spring may have cached its list from Roster earlier, when the app still had available instances there.
        List<ServiceInstance> others = instances.stream().filter(it -> !(it instanceof Found)).toList();
        if (others.isEmpty()) {
            return Mono.just(others);
        }
        Loaded<Set<String>> known = addresses.computeIfAbsent(app, name -> new Loaded<>());
        return watchInstances(app).flatMap(isReadable -> known.get(() -> watchAddresses(app, known)))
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
                cache.set(roster.watchInstances(app));
            } catch (RosterException | RuntimeException e) {
                cache.fail(e);
            }
        } while (cache.value == null && pause());
        if (closed.getCount() == 0) {
            unsubscribe(cache);
        } else if (cache.value != null) {
            AtomicBoolean wasEmpty = new AtomicBoolean(true);
            cache.value.addListener(instances -> {
                if (wasEmpty.getAndSet(instances.isEmpty()) && !instances.isEmpty()) {
                    changes.incrementAndGet();
                }
            });
        }
    }

    /**
     * Polls the app names. After a change, publishes a {@link HeartbeatEvent}, which makes Spring Cloud Gateway look
     * for apps again.
     */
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

    /** Sleeps between attempts. Returns false once this client is closed. */
    private boolean pause() {
        try {
            return !closed.await(PAUSE_MS, TimeUnit.MILLISECONDS);
        } catch (InterruptedException e) {
            return false;
        }
    }

    private static void unsubscribe(Loaded<Instances> cache) {
        try {
            if (cache.value != null) {
                cache.value.close();
            }
        } catch (RosterException e) {
            LOG.info("Cannot unsubscribe; drains will wait a little longer for this process: " + e.getMessage());
        }
    }

    @Override
    public void close() {
        closed.countDown();
        limit.run("unsubscribing", () -> caches.values().forEach(RosterDiscoveryClient::unsubscribe));
    }
}
