package roster.client;

import com.google.gson.JsonObject;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Paths;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import java.util.function.Predicate;
import java.util.stream.Collectors;

/**
 * A cache of the instances of an app that may be called. While no node answers, it keeps the last ones that it knew. It
 * is a subscriber of the app, which drains wait for, until it is closed.
 */
public final class Instances implements AutoCloseable {
    /** The part of its weight with which an instance begins to warm up. */
    private static final double COLD = 0.1;
    /** The longest time for which a call to an instance that is out of service delays a drain. */
    private static final long CALLS_END_WITHIN_MS = 5_000;

    private final Nodes nodes;
    private final String app;
    private final String id;
    private final String ownZone;
    private final Watch watch;
    private final List<Notifier> listeners = new CopyOnWriteArrayList<>();
    private volatile Map<String, Member> members = Collections.emptyMap();
    private volatile long warmUpMs;
    /** 0 if zones do not count. */
    private volatile int ownZoneFirst;

    // Only the thread of the watch uses these.
    private final List<Calls> former = new ArrayList<>();
    /** What the last request for an acknowledgement waits for. */
    private CompletableFuture<Void> listenersTold = CompletableFuture.completedFuture(null);

    /** Counts those who have chosen one incarnation of an instance. */
    private static final class Calls {
        final AtomicInteger open = new AtomicInteger();
        final long incarnation;
        /** When it came into service. */
        final long sinceMs;
        volatile boolean isFormer;
        /** Once it is former, the time until which its calls delay drains. */
        long countUntilMs;

        Calls(long incarnation, long sinceMs) {
            this.incarnation = incarnation;
            this.sinceMs = sinceMs;
        }

        boolean areOver() {
            return open.get() == 0 || Call.nowMs() >= countUntilMs;
        }
    }

    private static final class Member {
        final Instance instance;
        final int weight;
        final Calls calls;
        final boolean isNear;
        final boolean isUp;

        Member(Instance instance, Calls calls, String ownZone, boolean isUp) {
            this.instance = instance;
            this.weight = instance.weight();
            this.calls = calls;
            this.isNear = !ownZone.isEmpty() && ownZone.equals(instance.zone());
            this.isUp = isUp;
        }
    }

    /** An instance to call. Close this when the call has ended: a drain of the instance waits for that, up to 5 s. */
    public static final class Choice implements AutoCloseable {
        private final Member member;
        private final AtomicBoolean isOpen = new AtomicBoolean(true);

        private Choice(Member member) {
            this.member = member;
            member.calls.open.incrementAndGet();
        }

        public Instance instance() {
            return member.instance;
        }

        @Override
        public void close() {
            if (isOpen.getAndSet(false)) {
                member.calls.open.decrementAndGet();
            }
        }
    }

    Instances(Nodes nodes, String app, String ownApp, String ownZone) throws RosterException {
        this.nodes = nodes;
        this.app = app;
        this.ownZone = ownZone;
        id = String.format("%.100s-%012x", hostName(), Call.random(1L << 47));
        String query = "kind=app,instance&app=" + Nodes.encode(app)
            + "&subscriber=" + Nodes.encode(id) + (ownApp == null ? "" : "&subscriber_app=" + Nodes.encode(ownApp));
        watch = new Watch(nodes, query, this::publish, this::asked);
        try {
            watch.loaded.get();
        } catch (InterruptedException e) {
            watch.close();
            throw Call.interrupted("the instances of " + app, e);
        } catch (ExecutionException e) {
            watch.close();
            throw e.getCause() instanceof RosterException ? (RosterException) e.getCause()
                : Call.unanswered("cannot follow " + app + ": " + e.getCause().getMessage(), e);
        }
    }

    /** Returns the instances in the order of their ids. To call one, use {@link #choose}. */
    public List<Instance> list() {
        return members.values().stream().map(member -> member.instance).collect(Collectors.toList());
    }

    /** Like {@link #list}, but only those in the own zone while the app's policy says so: for a balancer that chooses. */
    public List<Instance> near() {
        return near(any -> true).stream().map(member -> member.instance).collect(Collectors.toList());
    }

    private Collection<Member> near(Predicate<Instance> isWanted) {
        Collection<Member> all = members.values();
        int needed = ownZoneFirst;
        if (needed == 0 || all.stream().filter(it -> it.isNear && it.isUp && isWanted.test(it.instance)).count() < needed) {
            return all;
        }
        return all.stream().filter(it -> it.isNear).collect(Collectors.toList());
    }

    /**
     * Picks one of the {@link #near} instances at random by its weight, which rises during the app's warm-up. Makes no
     * request and takes no lock. The result is empty if there is no instance.
     */
    public Optional<Choice> choose() {
        return choose(any -> true);
    }

    /** Like {@link #choose()}, among some of the instances: for a retry, all but the one that has failed. */
    public Optional<Choice> choose(Predicate<Instance> isWanted) {
        while (true) {
            Member chosen = null;
            double sum = 0;
            long now = Call.nowMs();
            long warmUpMs = this.warmUpMs;
            for (Member member : near(isWanted)) {
                double warmth = warmUpMs == 0 ? 1 : (double) (now - member.calls.sinceMs) / warmUpMs;
                double weight = isWanted.test(member.instance) ? member.weight * Math.min(Math.max(warmth, COLD), 1) : 0;
                sum += weight;
                chosen = ThreadLocalRandom.current().nextDouble() * sum < weight ? member : chosen;
            }
            if (chosen == null) {
                return Optional.empty();
            }
            // Either the watch sees this call before it acknowledges, or this sees that it came too late.
            Choice choice = new Choice(chosen);
            if (!chosen.calls.isFormer) {
                return Optional.of(choice);
            }
            choice.close();
        }
    }

    /**
     * Calls a listener with the instances now, and in another thread after each change. Drains wait until it has
     * returned; the cache and other listeners do not. A slow listener skips to the newest list.
     */
    public void addListener(Consumer<List<Instance>> listener) {
        CompletableFuture<Void> first = new CompletableFuture<>();
        listeners.add(new Notifier(() -> listener.accept(list()), first));
        try {
            listener.accept(list());
        } finally {
            first.complete(null);
        }
    }

    /** Returns whether no node has confirmed the list for 5 s, so that drains may have passed this cache over. */
    public boolean isStale() {
        return Call.nowMs() - watch.confirmedMs > Watch.LEASE_MS;
    }

    /** Returns why the list may be outdated, such as a revoked token or an outage. The cache keeps trying. */
    public Optional<IOException> failure() {
        return Optional.ofNullable(watch.failure);
    }

    /**
     * Ends the subscription. Its connection ends with the next line from the node, within a second.
     *
     * @throws RosterException if drains wait for this subscriber a little longer
     */
    @Override
    public void close() throws RosterException {
        watch.close();
        new Call(nodes, "DELETE", Call.path("subscribers", id)).send();
    }

    /** Operators find a stalled subscriber by its host. {@code InetAddress} would wait for DNS. */
    private static String hostName() {
        try {
            return new String(Files.readAllBytes(Paths.get("/proc/sys/kernel/hostname")), StandardCharsets.UTF_8).trim();
        } catch (IOException e) {
            return System.getenv().getOrDefault("HOSTNAME", System.getenv().getOrDefault("COMPUTERNAME", "java"));
        }
    }

    private void publish(List<JsonObject> events, boolean isInitial) {
        Map<String, Member> before = members;
        Map<String, Member> next = isInitial ? new TreeMap<>() : new TreeMap<>(before);
        for (JsonObject event : events) {
            JsonObject value = event.has("value") ? event.getAsJsonObject("value") : new JsonObject();
            if (event.get("kind").getAsString().equals("app")) {
                warmUpMs = value.has("warm_up") ? Lease.millis(value.get("warm_up").getAsString()) : 0;
                ownZoneFirst = value.has("own_zone_first") ? value.get("own_zone_first").getAsInt() : 0;
                continue;
            }
            String id = event.get("id").getAsString();
            if (!value.has("state") || !value.get("state").getAsString().matches("up|suspect")) {
                next.remove(id);
                continue;
            }
            long incarnation = value.get("incarnation").getAsLong();
            Calls calls = before.containsKey(id) ? before.get(id).calls : null;
            if (calls == null || calls.incarnation != incarnation) {
                long registered = Instant.parse(value.get("registered_at").getAsString()).toEpochMilli();
                calls = new Calls(incarnation, Call.nowMs() - (isInitial ? System.currentTimeMillis() - registered : 0));
            }
            boolean isUp = value.get("state").getAsString().equals("up");
            next.put(id, new Member(Instance.of(app, id, "", 0).updated(value), calls, ownZone, isUp));
        }
        members = next;
        before.forEach((id, member) -> {
            if (!next.containsKey(id) || next.get(id).calls != member.calls) {
                member.calls.isFormer = true;
                member.calls.countUntilMs = Call.nowMs() + CALLS_END_WITHIN_MS;
                former.add(member.calls);
            }
        });
        former.removeIf(Calls::areOver);
        listeners.forEach(Notifier::changed);
    }

    private void asked(long revision) {
        // Requests must not pile up behind a listener that hangs. The node asks again.
        if (listenersTold.isDone()) {
            List<Calls> open = new ArrayList<>(former);
            listenersTold = CompletableFuture.allOf(listeners.stream().map(Notifier::told).toArray(CompletableFuture<?>[]::new));
            listenersTold.thenRunAsync(() -> acknowledge(revision, open), Background.THREADS);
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
            Background.LOG.fine("the node will ask again for an acknowledgement: " + e.getMessage());
        }
    }
}
