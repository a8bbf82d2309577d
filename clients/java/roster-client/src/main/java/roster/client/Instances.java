package roster.client;

import com.google.gson.JsonObject;
import java.io.IOException;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.function.Predicate;
import java.util.stream.Collectors;
import java.util.stream.IntStream;

/**
 * A cache of an app's available instances. While the cluster is unreachable, it keeps the last known list.
 * Afterwards, it gives evicted instances a grace period of one TTL in which to register again.
 *
 * <p>When an instance is drained (taken out of service), the cluster waits until this cache has stopped using that
 * instance. The cluster no longer waits for the cache once the cache is closed.
 */
public final class Instances implements AutoCloseable {
    private final String app;
    private final String ownZone;
    private final Subscription subscription;
    private final List<Notifier> listeners = new CopyOnWriteArrayList<>();
    private volatile Map<String, Member> members = Collections.emptyMap();
    private volatile Balancing balancing;

    // Only the watch thread uses these fields.
    /** The revision at which the cluster was created or restored. */
    private Long beganAfter;
    /** Whether the current stream is the first one from a new or restored cluster. */
    private boolean isNewCluster;
    /** The end of each instance's grace period, if it has one. */
    private final Map<String, Long> graceEndsMs = new HashMap<>();
    /**
     * The instances whose loss or restore waits for the end of their grace period, each with the member that is listed
     * afterwards, or null.
     */
    private final Map<String, Member> retained = new HashMap<>();

    /** Counts the in-flight calls to one incarnation of an instance. */
    private static final class Calls extends Subscription.Calls {
        final long incarnation;
        /** When the instance came into service. */
        final long sinceMs;

        Calls(long incarnation, long sinceMs) {
            this.incarnation = incarnation;
            this.sinceMs = sinceMs;
        }
    }

    private static final class Member {
        final Instance instance;
        final int weight;
        final Calls calls;
        final String version;
        final String zone;
        final boolean isUp;
        /** 0 for a persistent instance. */
        final long ttlMs;

        Member(Instance instance, Calls calls, JsonObject record) {
            this.instance = instance;
            this.weight = instance.weight();
            this.calls = calls;
            this.version = instance.version();
            this.zone = instance.zone();
            this.isUp = record.get("state").getAsString().equals("up");
            this.ttlMs = Lease.millis(record.get("ttl").getAsString());
        }
    }

    /** Begins and ends the grace periods. */
    private final class Grace implements Watch.Progress {
        /** Begins one for each instance that may have missed too many heartbeats, had it shared the gap. */
        @Override
        public void resumed(long gapMs, long beganAfter) {
            isNewCluster = Instances.this.beganAfter != null && Instances.this.beganAfter != beganAfter;
            Instances.this.beganAfter = beganAfter;
            members.forEach((id, member) -> {
                if (member.ttlMs > 0 && (isNewCluster || gapMs > Math.min(Watch.LEASE_MS, member.ttlMs / 2))) {
                    long endMs = Call.nowMs() + member.ttlMs;
                    // The period of a retained instance only pauses.
                    Long beforeMs = retained.containsKey(id) && !isNewCluster ? graceEndsMs.get(id) : null;
                    graceEndsMs.put(id, beforeMs == null ? endMs : Math.min(endMs, beforeMs + gapMs));
                }
            });
        }

        /** Grace periods end only here, so that none runs out during an outage. */
        @Override
        public void confirmed() {
            graceEndsMs.values().removeIf(endMs -> endMs <= Call.nowMs());
            if (!graceEndsMs.keySet().containsAll(retained.keySet())) {
                publish(Collections.emptyList(), false);
            }
        }
    }

    /**
     * An instance picked for a call. Close this object when the call has finished. A drain of the instance waits up to
     * 5 s for the object to be closed.
     */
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
        this.app = app;
        this.ownZone = ownZone;
        balancing = new Balancing(new JsonObject(), ownZone);
        subscription = new Subscription(nodes, app, this::listenersNotified);
        subscription.start("app,instance", ownApp, this::publish, new Grace());
    }

    /** Returns the instances, sorted by id. To pick one for a call, use {@link #choose}. */
    public List<Instance> list() {
        return members.values().stream().map(member -> member.instance).collect(Collectors.toList());
    }

    /**
     * Like {@link #list}, but omits the instances that get no calls from this process, because of the app's
     * {@code own_zone_first} or its split. Intended for load balancers that pick instances themselves.
     */
    public List<Instance> near() {
        List<Member> all = new ArrayList<>(members.values());
        double[] weights = weights(all);
        return IntStream.range(0, all.size()).filter(at -> weights[at] > 0).mapToObj(at -> all.get(at).instance)
            .collect(Collectors.toList());
    }

    private double[] weights(List<Member> wanted) {
        Balancing balancing = this.balancing;
        long now = Call.nowMs();
        List<Balancing.Candidate> candidates = new ArrayList<>(wanted.size());
        for (Member it : wanted) {
            double warmth = balancing.warmth(now - it.calls.sinceMs);
            candidates.add(new Balancing.Candidate(it.version, it.zone, it.isUp, it.weight, warmth));
        }
        return balancing.weights(candidates);
    }

    /**
     * Picks an instance by weighted random choice. The app's split, zones and warm-up apply, as
     * docs/reference/balancing.md specifies. Sends no request and takes no lock. The result is empty if there is no
     * instance.
     */
    public Optional<Choice> choose() {
        return choose(any -> true);
    }

    /** Like {@link #choose()}, but considers only matching instances, for example to skip a failed one on a retry. */
    public Optional<Choice> choose(Predicate<Instance> isWanted) {
        while (true) {
            List<Member> wanted = new ArrayList<>(members.values());
            wanted.removeIf(member -> !isWanted.test(member.instance));
            double[] weights = weights(wanted);
            Member chosen = null;
            double sum = 0;
            for (int at = 0; at < weights.length; at++) {
                sum += weights[at];
                chosen = ThreadLocalRandom.current().nextDouble() * sum < weights[at] ? wanted.get(at) : chosen;
            }
            if (chosen == null) {
                return Optional.empty();
            }
            // Count the call before checking isFormer. Either the watch sees the call before it acknowledges a drain,
            // or this thread sees that the instance was removed.
            Choice choice = new Choice(chosen);
            if (!chosen.calls.isFormer) {
                return Optional.of(choice);
            }
            choice.close();
        }
    }

    /**
     * Calls a listener with the current instances, and then again from another thread after each change. When an
     * instance is drained (taken out of service), the drain does not complete until the listener has returned.
     *
     * <p>A slow listener does not delay the cache or other listeners. If several changes happen while the listener is
     * running, its next call receives only the newest list.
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

    /**
     * Returns whether 5 s have passed since a node last confirmed that the instance list is up to date. If so, the list
     * may still contain instances that have been drained (taken out of service).
     */
    public boolean isStale() {
        return Call.nowMs() - subscription.watch().confirmedMs > Watch.LEASE_MS;
    }

    /**
     * Returns the reason why the list may be outdated, such as a revoked token or an outage. The cache keeps retrying.
     */
    public Optional<IOException> failure() {
        return Optional.ofNullable(subscription.watch().failure);
    }

    /**
     * Unsubscribes from the app. The connection closes within a second, the next time that the node sends data.
     *
     * @throws RosterException if the cluster could not be notified. The cluster then keeps waiting for this client for
     *     a short time whenever an instance is drained (taken out of service)
     */
    @Override
    public void close() throws RosterException {
        subscription.close();
    }

    /**
     * Returns whether a record is unchanged since it was restored from a backup. An operator's override changes the
     * state without changing the record, so it may be newer.
     */
    private boolean isFromBackup(JsonObject record) {
        return record.get("revision").getAsLong() == beganAfter
            && !record.get("state").getAsString().matches("draining|maintenance");
    }

    /** Returns the member that a record describes, or null if it is not in service. */
    private Member memberOf(String id, JsonObject record, boolean isInitial, boolean wasRetained) {
        if (!record.has("state") || !record.get("state").getAsString().matches("up|suspect")) {
            return null;
        }
        long incarnation = record.get("incarnation").getAsLong();
        Calls calls = members.containsKey(id) ? members.get(id).calls : null;
        if (calls == null || calls.incarnation != incarnation) {
            long registeredMs = Instant.parse(record.get("registered_at").getAsString()).toEpochMilli();
            long ageMs = isInitial ? System.currentTimeMillis() - registeredMs : 0;
            // A retained instance has been serving all along, although this is a new registration.
            calls = new Calls(incarnation, wasRetained ? calls.sinceMs : Call.nowMs() - ageMs);
        }
        return new Member(Instance.of(app, id, "", 0).updated(record), calls, record);
    }

    private void publish(List<JsonObject> events, boolean isInitial) {
        Map<String, Member> before = members;
        Map<String, Member> next = new TreeMap<>(before);
        Set<String> wasRetained = new HashSet<>(retained.keySet());
        if (isInitial) {
            // Each instance counts as lost until the initial state lists it.
            retained.clear();
            before.keySet().forEach(id -> retained.put(id, null));
        }
        for (JsonObject event : events) {
            JsonObject value = event.has("value") ? event.getAsJsonObject("value") : new JsonObject();
            boolean isLoss = event.has("reason") && event.get("reason").getAsString().matches("expired|revoked");
            if (event.get("kind").getAsString().equals("app")) {
                balancing = new Balancing(value, ownZone);
                if (event.get("event").getAsString().equals("delete") && !isLoss) {
                    graceEndsMs.clear();
                }
                continue;
            }
            String id = event.get("id").getAsString();
            Member member = memberOf(id, value, isInitial, wasRetained.contains(id) && before.containsKey(id));
            boolean isRestored = isInitial && isFromBackup(value);
            // A record of a backup may have failed or left since. An instance that is back may be lost again in the gap.
            boolean getsGrace = isInitial ? isRestored && isNewCluster : wasRetained.contains(id);
            if (getsGrace && member != null && member.ttlMs > 0) {
                graceEndsMs.put(id, Call.nowMs() + member.ttlMs);
            }
            if (isRestored || isLoss) {
                retained.put(id, member);
            } else {
                retained.remove(id);
                next.put(id, member);
            }
        }
        // A loss or a restore takes effect when the grace period ends.
        for (String id : new ArrayList<>(retained.keySet())) {
            if (!graceEndsMs.containsKey(id)) {
                next.put(id, retained.remove(id));
            }
        }
        next.values().removeIf(member -> member == null);
        members = next;
        before.forEach((id, member) -> {
            if (!next.containsKey(id) || next.get(id).calls != member.calls) {
                subscription.retire(member.calls);
            }
        });
        listeners.forEach(Notifier::changed);
    }

    /** Returns a future that completes when all listeners have been notified of the changes so far. */
    private CompletableFuture<Void> listenersNotified() {
        return CompletableFuture.allOf(listeners.stream().map(Notifier::notified).toArray(CompletableFuture<?>[]::new));
    }
}
