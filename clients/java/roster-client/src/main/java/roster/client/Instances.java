package roster.client;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.SocketTimeoutException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Paths;
import java.time.Instant;
import java.util.ArrayList;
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
    /** Drains pass over a subscriber that no node has served for this long. */
    private static final long LEASE_MS = 5_000;
    /** Nodes send a subscriber a line every second. */
    private static final int SILENCE_MS_MAX = 2_000;
    private static final long START_WITHIN_MS = 5_000;
    private static final int LINE_CHARS_MAX = 1 << 20;

    private final Nodes nodes;
    private final String app;
    private final String ownApp;
    private final String id;
    private final CompletableFuture<Void> loaded = new CompletableFuture<>();
    private final List<Notifier> listeners = new CopyOnWriteArrayList<>();
    private volatile Map<String, Member> members = Collections.emptyMap();
    private volatile long warmUpMs;
    private volatile IOException failure;
    private volatile boolean isClosed;
    /** The last time at which a node said that the list lacks no change. */
    private volatile long confirmedMs;

    // Only the thread of the watch uses these.
    private String position;
    /** The number of streams in a row that fell silent before they confirmed the list. */
    private int silences;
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

        Member(Instance instance, Calls calls) {
            this.instance = instance;
            this.weight = instance.weight();
            this.calls = calls;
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

    Instances(Nodes nodes, String app, String ownApp) throws RosterException {
        this.nodes = nodes;
        this.app = app;
        this.ownApp = ownApp;
        id = String.format("%.100s-%012x", hostName(), Call.random(1L << 47));
        Background.start("watch", this::follow);
        try {
            loaded.get();
        } catch (InterruptedException e) {
            isClosed = true;
            throw Call.interrupted("the instances of " + app, e);
        } catch (ExecutionException e) {
            throw Call.unanswered("cannot follow " + app + ": " + e.getCause().getMessage(), e);
        }
    }

    /** Returns the instances in the order of their ids. To call one, use {@link #choose}. */
    public List<Instance> list() {
        return members.values().stream().map(member -> member.instance).collect(Collectors.toList());
    }

    /**
     * Picks an instance at random by its weight, which rises during the app's warm-up. Makes no request and takes no
     * lock. The result is empty if there is no instance.
     */
    public Optional<Choice> choose() {
        while (true) {
            Member chosen = null;
            double sum = 0;
            long now = Call.nowMs();
            long warmUpMs = this.warmUpMs;
            for (Member member : members.values()) {
                double warmth = warmUpMs == 0 ? 1 : (double) (now - member.calls.sinceMs) / warmUpMs;
                double weight = member.weight * Math.min(Math.max(warmth, COLD), 1);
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
    public boolean isOld() {
        return Call.nowMs() - confirmedMs > LEASE_MS;
    }

    /** Returns why the list may be outdated, such as a revoked token or an outage. The cache keeps trying. */
    public Optional<IOException> failure() {
        return Optional.ofNullable(failure);
    }

    /**
     * Ends the subscription. Its connection ends with the next line from the node, within a second.
     *
     * @throws RosterException if drains wait for this subscriber a little longer
     */
    @Override
    public void close() throws RosterException {
        isClosed = true;
        new Call(nodes, "DELETE", Call.path("subscribers", id)).send();
    }

    private void follow() {
        String watch = "/v1/watch?kind=app,instance&restart=initial-state&app=" + Nodes.encode(app)
            + "&subscriber=" + Nodes.encode(id) + (ownApp == null ? "" : "&subscriber_app=" + Nodes.encode(ownApp));
        long giveUp = Call.nowMs() + START_WITHIN_MS;
        for (int failures = 0; !isClosed; Call.sleep(Call.random(100 << Math.min(failures++, 3)))) {
            String path = position == null ? watch : watch + "&from=" + position;
            String node = null;
            long began = Call.nowMs();
            long before = confirmedMs;
            // A busy node must get the time to send one initial state or large revision.
            int silenceMs = SILENCE_MS_MAX << silences;
            boolean isAtFault = false;
            try (BufferedReader lines = new BufferedReader(new InputStreamReader(
                nodes.open(path, silenceMs, "Accept", "application/x-ndjson"), StandardCharsets.UTF_8))) {
                node = nodes.current();
                failure = null;
                failures = 0;
                isAtFault = read(lines, silenceMs);
            } catch (IOException | RuntimeException e) {
                isAtFault = e instanceof SocketTimeoutException;
                if (isAtFault && confirmedMs == before) {
                    silences = Math.min(silences + 1, 4);
                }
                if (node == null && failure == null) {
                    Background.LOG.warning("the instances of " + app + " may be outdated: " + e.getMessage());
                }
                failure = node != null ? null : e instanceof IOException ? (IOException) e : new IOException(e);
                if (Call.nowMs() >= giveUp && loaded.completeExceptionally(e)) {
                    return;
                }
            }
            // Proxies end connections. If the node is gone, the next attempt shows it.
            if (isAtFault || Call.nowMs() - began < Call.SERVED_AFTER_MS) {
                nodes.leave(node);
            }
        }
    }

    /**
     * Applies the events of each revision together, and those of an initial state. Returns whether the node has said that
     * another one must be asked.
     */
    private boolean read(BufferedReader lines, int silenceMs) throws IOException {
        List<JsonObject> events = new ArrayList<>();
        long heardMs = Call.nowMs();
        for (String line = readLine(lines); line != null && !isClosed; line = readLine(lines)) {
            if (Call.nowMs() - heardMs > Math.max(silenceMs, LEASE_MS)) {
                throw new SocketTimeoutException("this process has paused, so the lines in the connection are old");
            }
            heardMs = Call.nowMs();
            JsonObject event = JsonParser.parseString(line).getAsJsonObject();
            String type = event.get("event").getAsString();
            boolean isChange = type.equals("put") || type.equals("delete");
            if (isChange) {
                events.add(event);
            }
            if (type.equals("bookmark") || type.equals("initial-state-end")) {
                confirmedMs = heardMs;
                silences = 0;
            }
            if (type.equals("compacted") || type.equals("initial-state-begin")) {
                position = null;
                events.clear();
            } else if (type.equals("initial-state-end") || isChange && position != null && !event.has("more")) {
                publish(events, position == null);
                position = event.get("revision").getAsString();
                events.clear();
            } else if (type.equals("bookmark")) {
                position = event.get("revision").getAsString();
            } else if (type.equals("ack-request") && listenersTold.isDone()) {
                // Requests must not pile up behind a listener that hangs. The node asks again.
                List<Calls> open = new ArrayList<>(former);
                listenersTold = CompletableFuture.allOf(listeners.stream().map(Notifier::told).toArray(CompletableFuture<?>[]::new));
                listenersTold.thenRunAsync(() -> acknowledge(event.get("revision").getAsLong(), open), Background.THREADS);
            } else if (type.equals("bye")) {
                return true;
            }
            // The limit of an open connection cannot be lowered.
            if (silences == 0 && silenceMs > SILENCE_MS_MAX) {
                break;
            }
        }
        return false;
    }

    /** Operators find a stalled subscriber by its host. {@code InetAddress} would wait for DNS. */
    private static String hostName() {
        try {
            return new String(Files.readAllBytes(Paths.get("/proc/sys/kernel/hostname")), StandardCharsets.UTF_8).trim();
        } catch (IOException e) {
            return System.getenv().getOrDefault("HOSTNAME", System.getenv().getOrDefault("COMPUTERNAME", "java"));
        }
    }

    /** Returns null at the end of the stream. */
    private static String readLine(BufferedReader lines) throws IOException {
        StringBuilder line = new StringBuilder();
        for (int next = lines.read(); next != '\n'; next = lines.read()) {
            if (next < 0) {
                return null;
            }
            if (line.append((char) next).length() > LINE_CHARS_MAX) {
                throw new IOException("a line of the watch is longer than " + LINE_CHARS_MAX + " characters; check that the address is a node's");
            }
        }
        return line.toString();
    }

    private void publish(List<JsonObject> events, boolean isInitial) {
        Map<String, Member> before = members;
        Map<String, Member> next = isInitial ? new TreeMap<>() : new TreeMap<>(before);
        for (JsonObject event : events) {
            JsonObject value = event.has("value") ? event.getAsJsonObject("value") : new JsonObject();
            if (event.get("kind").getAsString().equals("app")) {
                warmUpMs = value.has("warm_up") ? Lease.millis(value.get("warm_up").getAsString()) : 0;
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
            next.put(id, new Member(Instance.of(app, id, "", 0).updated(value), calls));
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
        loaded.complete(null);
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
