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
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.BiConsumer;
import java.util.function.LongConsumer;

/**
 * A stream of changes. The watch fails over to another node when its current node fails. While no node responds, it
 * keeps retrying until it is closed.
 */
public final class Watch implements AutoCloseable {
    /** If a subscriber has been disconnected from all nodes for this long, drains stop waiting for it. */
    static final long LEASE_MS = 5_000;
    /** Idle timeouts. Nodes send a line every second on a subscriber's watch, otherwise at least every 10 s. */
    private static final int SUBSCRIBER_SILENCE_MS = 2_000;
    private static final int SILENCE_MS = 15_000;
    private static final long START_WITHIN_MS = 5_000;
    private static final int LINE_CHARS_MAX = 1 << 20;

    /** Receives the events of a watch, in the watch's thread. */
    public interface Listener {
        /**
         * @param events    all puts and deletes of one revision, as JSON strings in the format of
         * docs/reference/http-api.md
         * @param isInitial true if the events are a full snapshot (an initial state), which replaces all earlier events
         */
        void changed(List<String> events, boolean isInitial);
    }

    /** Learns of the gaps in a watch and of its confirmations, in the watch's thread. */
    interface Progress {
        /**
         * The watch works again. Called before the first events or confirmation of each stream, and before
         * each initial state.
         *
         * @param gapMs the time since the last confirmation
         * @param beganAfter the revision at which the cluster was created or restored
         */
        default void resumed(long gapMs, long beganAfter) {
        }

        /** A node has confirmed that the events so far are up to date. */
        default void confirmed() {
        }
    }

    /** Why a stream has ended without an error. */
    private enum End {
        /** The node or this client has closed the connection. */
        CLOSED,
        /** The node told the client to switch to another node. */
        SENT_AWAY,
        /** The client has returned to an earlier endpoint, and the watch follows it. */
        MOVED
    }

    /**
     * Completes when the first full snapshot has arrived. Fails if no snapshot arrives in time. If the watch subscribes
     * to an app, this future also fails when the cluster rejects the subscription.
     */
    final CompletableFuture<Void> loaded = new CompletableFuture<>();
    volatile IOException failure;
    /** The last time a node confirmed that the watch is up to date. */
    volatile long confirmedMs;

    private final Nodes nodes;
    private final String query;
    private final BiConsumer<List<JsonObject>, Boolean> changed;
    private final LongConsumer onAckRequest;
    private final Progress progress;
    private final boolean endsIfRejected;
    private final int usualSilenceMs;
    private volatile boolean isClosed;

    // Only the watch thread uses these fields.
    private String position;
    private long beganAfter;
    /** The value of {@link Nodes#returns} that the watch has last acted on. */
    private int returns;
    /**
     * Counts consecutive connection attempts that timed out before the watch caught up. Each one doubles the timeout of
     * the next attempt, up to a limit.
     */
    private int silences;

    /**
     * Starts a watch in the background.
     *
     * @param onAckRequest called when the node asks this client to acknowledge a revision, which happens when an
     *     instance is being taken out of service. Pass null if the cluster should not wait for this client
     */
    Watch(Nodes nodes, String query, BiConsumer<List<JsonObject>, Boolean> changed, LongConsumer onAckRequest,
            Progress progress) {
        this(nodes, query, null, onAckRequest == null ? SILENCE_MS : SUBSCRIBER_SILENCE_MS, changed, onAckRequest, progress);
    }

    private Watch(Nodes nodes, String query, String from, int usualSilenceMs, BiConsumer<List<JsonObject>, Boolean> changed,
            LongConsumer onAckRequest, Progress progress) {
        this.nodes = nodes;
        this.query = query;
        this.position = from;
        this.usualSilenceMs = usualSilenceMs;
        this.changed = changed;
        this.progress = progress;
        this.onAckRequest = onAckRequest == null ? revision -> { } : onAckRequest;
        endsIfRejected = onAckRequest != null;
        Background.start("watch", this::run);
    }

    /**
     * Starts a watch that leaves a silent node as soon as a subscriber does, but acknowledges nothing.
     *
     * @param from the revision after which the changes begin, or null to begin with the initial state
     */
    static Watch follow(Nodes nodes, String filter, String from, BiConsumer<List<JsonObject>, Boolean> changed) {
        String query = filter + "&subscriber=" + Nodes.encode(newSubscriberId());
        return new Watch(nodes, query, from, SUBSCRIBER_SILENCE_MS, changed, null, new Progress() { });
    }

    /** Returns a unique id for a watch. Nodes send a line every second on a watch that has one. */
    static String newSubscriberId() {
        return String.format("%.100s-%012x", hostName(), Call.random(1L << 47));
    }

    /**
     * Returns the host name, which lets operators locate a stalled subscriber. Avoids {@code InetAddress}, which would
     * block on DNS.
     */
    private static String hostName() {
        try {
            return new String(Files.readAllBytes(Paths.get("/proc/sys/kernel/hostname")), StandardCharsets.UTF_8).trim();
        } catch (IOException e) {
            return System.getenv().getOrDefault("HOSTNAME", System.getenv().getOrDefault("COMPUTERNAME", "java"));
        }
    }

    /** Stops the watch. The connection closes when the node sends its next line. */
    @Override
    public void close() {
        isClosed = true;
    }

    private void run() {
        long giveUp = Call.nowMs() + START_WITHIN_MS;
        for (int failures = 0; !isClosed; ) {
            String path = "/v1/watch?restart=initial-state&" + query + (position == null ? "" : "&from=" + position);
            String node = null;
            long began = Call.nowMs();
            long before = confirmedMs;
            // The timeout grows: a busy node may need longer to send an initial state or a large revision.
            int silenceMs = usualSilenceMs << silences;
            boolean isAtFault = false;
            returns = nodes.returns();
            try {
                Nodes.Stream stream = nodes.open(path, silenceMs, "Accept", "application/x-ndjson");
                node = stream.node;
                failure = null;
                failures = 0;
                try (BufferedReader lines = new BufferedReader(new InputStreamReader(stream.body, StandardCharsets.UTF_8))) {
                    End end = read(node, lines, silenceMs);
                    if (end == End.MOVED) {
                        continue;
                    }
                    isAtFault = end == End.SENT_AWAY;
                }
            } catch (IOException | RuntimeException e) {
                if (endsIfRejected && e instanceof RosterException && loaded.completeExceptionally(e)) {
                    return;
                }
                isAtFault = e instanceof SocketTimeoutException;
                if (isAtFault && confirmedMs == before) {
                    silences = Math.min(silences + 1, 4);
                }
                if (node == null && failure == null) {
                    Background.LOG.warning("cannot open the watch of " + query + "; retrying: " + e.getMessage());
                }
                failure = node != null ? null : e instanceof IOException ? (IOException) e : new IOException(e);
                if (Call.nowMs() >= giveUp) {
                    loaded.completeExceptionally(e);
                }
            }
            // Proxies routinely close connections. If the node is gone, the next attempt will show it.
            if (isAtFault || Call.nowMs() - began < Call.SERVED_AFTER_MS) {
                nodes.leave(node);
            }
            Call.sleep(Call.random(100 << Math.min(failures++, 3)));
        }
    }

    /**
     * Reads events from the stream and delivers them in batches. Each batch is either one revision or a full snapshot.
     */
    private End read(String node, BufferedReader lines, int silenceMs) throws IOException {
        List<JsonObject> events = new ArrayList<>();
        long heardMs = Call.nowMs();
        boolean hasResumed = false;
        for (String line = readLine(lines); line != null && !isClosed; line = readLine(lines)) {
            if (Call.nowMs() - heardMs > Math.max(silenceMs, LEASE_MS)) {
                throw new SocketTimeoutException("this process was paused, so the buffered lines of the watch are stale");
            }
            heardMs = Call.nowMs();
            JsonObject event = JsonParser.parseString(line).getAsJsonObject();
            String type = event.get("event").getAsString();
            boolean isChange = type.equals("put") || type.equals("delete");
            if (isChange) {
                events.add(event);
            }
            boolean isConfirmation = type.equals("bookmark") || type.equals("initial-state-end");
            if (!hasResumed && (isConfirmation || isChange && position != null)) {
                hasResumed = true;
                beganAfter = event.has("began_after") ? event.get("began_after").getAsLong() : beganAfter;
                progress.resumed(heardMs - confirmedMs, beganAfter);
            }
            if (isConfirmation) {
                confirmedMs = heardMs;
                silences = 0;
            }
            if (type.equals("compacted") || type.equals("initial-state-begin")) {
                position = null;
                hasResumed = false;
                events.clear();
            } else if (type.equals("initial-state-end") || isChange && position != null && !event.has("more")) {
                changed.accept(events, position == null);
                loaded.complete(null);
                position = event.get("revision").getAsString();
                events.clear();
            } else if (type.equals("bookmark")) {
                position = event.get("revision").getAsString();
            } else if (type.equals("ack-request")) {
                onAckRequest.accept(event.get("revision").getAsLong());
            } else if (type.equals("forbidden")) {
                nodes.recordLossOfAccess();
            } else if (type.equals("bye")) {
                return End.SENT_AWAY;
            }
            if (isConfirmation) {
                progress.confirmed();
            }
            if (type.equals("bookmark")) {
                nodes.recordResponse(node);
                if (followsReturn(node)) {
                    return End.MOVED;
                }
            }
            // Reconnect to restore the usual timeout, which cannot be lowered on an open connection.
            if (silences == 0 && silenceMs > usualSilenceMs) {
                break;
            }
        }
        return End.CLOSED;
    }

    /** Returns whether the client has returned to an earlier endpoint since the last call, and prefers it to {@code node}. */
    private boolean followsReturn(String node) {
        int before = returns;
        returns = nodes.returns();
        return returns != before && !nodes.current().equals(node);
    }

    /** Reads one line. Returns null at the end of the stream. */
    private static String readLine(BufferedReader lines) throws IOException {
        StringBuilder line = new StringBuilder();
        for (int next = lines.read(); next != '\n'; next = lines.read()) {
            if (next < 0) {
                return null;
            }
            if (line.append((char) next).length() > LINE_CHARS_MAX) {
                throw new IOException("a line of the watch is longer than " + LINE_CHARS_MAX + " characters; check that the address points to a Roster node");
            }
        }
        return line.toString();
    }
}
