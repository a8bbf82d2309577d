package roster.client;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.SocketTimeoutException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.BiConsumer;
import java.util.function.LongConsumer;

/** A watch that goes on at another node when its own fails, and keeps trying while none answers, until it is closed. */
public final class Watch implements AutoCloseable {
    /** Drains pass over a subscriber that no node has served for this long. */
    static final long LEASE_MS = 5_000;
    /** Nodes send a subscriber a line every second, and other watches one every 8 s. */
    private static final int SUBSCRIBER_SILENCE_MS = 2_000;
    private static final int SILENCE_MS = 15_000;
    private static final long START_WITHIN_MS = 5_000;
    private static final int LINE_CHARS_MAX = 1 << 20;

    /** Gets the events of a watch, in the watch's thread. */
    public interface Listener {
        /**
         * @param events    the JSON texts of all puts and deletes of one revision, as docs/reference/http-api.md describes them
         * @param isInitial true if they are an initial state instead, which replaces all that came before
         */
        void changed(List<String> events, boolean isInitial);
    }

    /** Complete after the first initial state; fails if none has come in time, or if a subscriber is rejected. */
    final CompletableFuture<Void> loaded = new CompletableFuture<>();
    volatile IOException failure;
    /** The last time at which a node said that no change is lacking. */
    volatile long confirmedMs;

    private final Nodes nodes;
    private final String query;
    private final BiConsumer<List<JsonObject>, Boolean> changed;
    private final LongConsumer asked;
    private final boolean isSubscriber;
    private final int usualSilenceMs;
    private volatile boolean isClosed;

    // Only the thread of the watch uses these.
    private String position;
    /** The number of streams in a row that fell silent before a node confirmed their position. */
    private int silences;

    /** @param asked gets each revision that a drain wants acknowledged; null if the query names no subscriber */
    Watch(Nodes nodes, String query, BiConsumer<List<JsonObject>, Boolean> changed, LongConsumer asked) {
        this.nodes = nodes;
        this.query = query;
        this.changed = changed;
        this.asked = asked == null ? revision -> { } : asked;
        isSubscriber = asked != null;
        usualSilenceMs = isSubscriber ? SUBSCRIBER_SILENCE_MS : SILENCE_MS;
        Background.start("watch", this::follow);
    }

    /** Ends the watch. Its connection ends with the next line from the node. */
    @Override
    public void close() {
        isClosed = true;
    }

    private void follow() {
        long giveUp = Call.nowMs() + START_WITHIN_MS;
        for (int failures = 0; !isClosed; Call.sleep(Call.random(100 << Math.min(failures++, 3)))) {
            String path = "/v1/watch?restart=initial-state&" + query + (position == null ? "" : "&from=" + position);
            String node = null;
            long began = Call.nowMs();
            long before = confirmedMs;
            // A busy node must get the time to send one initial state or large revision.
            int silenceMs = usualSilenceMs << silences;
            boolean isAtFault = false;
            try (BufferedReader lines = new BufferedReader(new InputStreamReader(
                nodes.open(path, silenceMs, "Accept", "application/x-ndjson"), StandardCharsets.UTF_8))) {
                node = nodes.current();
                failure = null;
                failures = 0;
                isAtFault = read(lines, silenceMs);
            } catch (IOException | RuntimeException e) {
                if (isSubscriber && e instanceof RosterException && loaded.completeExceptionally(e)) {
                    return;
                }
                isAtFault = e instanceof SocketTimeoutException;
                if (isAtFault && confirmedMs == before) {
                    silences = Math.min(silences + 1, 4);
                }
                if (node == null && failure == null) {
                    Background.LOG.warning("the watch of " + query + " gets no changes, and keeps trying: " + e.getMessage());
                }
                failure = node != null ? null : e instanceof IOException ? (IOException) e : new IOException(e);
                if (Call.nowMs() >= giveUp) {
                    loaded.completeExceptionally(e);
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
                changed.accept(events, position == null);
                loaded.complete(null);
                position = event.get("revision").getAsString();
                events.clear();
            } else if (type.equals("bookmark")) {
                position = event.get("revision").getAsString();
            } else if (type.equals("ack-request")) {
                asked.accept(event.get("revision").getAsLong());
            } else if (type.equals("forbidden")) {
                nodes.readToken();
            } else if (type.equals("bye")) {
                return true;
            }
            // The limit of an open connection cannot be lowered.
            if (silences == 0 && silenceMs > usualSilenceMs) {
                break;
            }
        }
        return false;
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
}
