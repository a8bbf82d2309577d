package roster.client;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.IOException;
import java.net.ConnectException;
import java.net.SocketTimeoutException;
import java.net.UnknownHostException;
import java.time.Duration;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import javax.net.ssl.SSLHandshakeException;

/** An idempotent API request. It is sent to one node after another, until one responds or the deadline passes. */
final class Call {
    /** A long poll is sent again after this time, so that the client notices an unresponsive node. */
    static final Duration POLL_WAIT = Duration.ofSeconds(10);
    static final long RETRY_MS = 5_000;
    /**
     * A connection that breaks after a long poll has been open for this long is not counted as a node failure, because
     * proxies routinely close idle connections.
     */
    static final long SERVED_AFTER_MS = 1_000;

    private final Nodes nodes;
    private final String method;
    private final String path;
    private String query = "";
    private JsonObject body;
    private String[] headers = {};
    private long waitMs;
    private long attemptMs = 2_000;
    private long retryMs = RETRY_MS;
    private long endMs = Long.MAX_VALUE;
    private BooleanSupplier isWanted = () -> true;
    /** The revision of the response. */
    String revision;

    Call(Nodes nodes, String method, String path) {
        this.nodes = nodes;
        this.method = method;
        this.path = path;
    }

    /** Builds an API path from {@code /v1} and the encoded segments. */
    static String path(String... segments) {
        StringBuilder path = new StringBuilder("/v1");
        for (String segment : segments) {
            path.append('/').append(Nodes.encode(segment));
        }
        return path.toString();
    }

    /** Adds a parameter, unless its value is null. */
    Call query(String name, Object value) {
        if (value != null) {
            query += "&" + name + "=" + Nodes.encode(value.toString());
        }
        return this;
    }

    Call body(JsonObject body) {
        this.body = body;
        return this;
    }

    Call header(String name, String value) {
        headers = new String[] {name, value};
        return this;
    }

    /**
     * Allows the node to delay its response by up to {@code wait}. Also ensures that the retry timeout is at least that
     * long. The duration is sent in the body of a {@code POST} request, and in the query string of other requests.
     */
    Call waiting(Duration wait) {
        waitMs = wait.toMillis();
        retryMs = Math.max(retryMs, waitMs);
        return this;
    }

    /** Sets the timeout of one attempt and the timeout of all attempts together. */
    Call within(long attemptMs, long retryMs) {
        this.attemptMs = attemptMs;
        this.retryMs = retryMs;
        return this;
    }

    /**
     * Sets the deadline for retries. Even if many nodes are unresponsive, the call exceeds this deadline by at most the
     * timeout of one attempt.
     */
    Call until(long giveUpMs) {
        retryMs = giveUpMs - nowMs();
        endMs = giveUpMs + attemptMs;
        return this;
    }

    /** Stops retrying once the condition is false. */
    Call onlyWhile(BooleanSupplier isWanted) {
        this.isWanted = isWanted;
        return this;
    }

    JsonObject send() throws RosterException {
        long giveUp = nowMs() + retryMs;
        long waitUntil = nowMs() + waitMs;
        RosterException reported = null;
        boolean mayHaveApplied = false;
        int failures = 0;
        int overrules = 0;
        while (true) {
            String node = nodes.current();
            int rounds = Math.min(failures / nodes.count(), 5);
            long began = nowMs();
            long leftMs = Math.max(waitUntil - began, 0);
            long timeoutMs = Math.min(leftMs, POLL_WAIT.toMillis()) + (attemptMs << Math.min(rounds, 2));
            if (began + timeoutMs > endMs) {
                timeoutMs = Math.max(endMs - began, 1);
            }
            Nodes.Response response = null;
            RosterException failure;
            try {
                response = attempt(node, leftMs, (int) timeoutMs);
                JsonObject json = JsonParser.parseString(response.body).getAsJsonObject();
                if (response.status / 100 == 2) {
                    revision = response.revision;
                    return json;
                }
                failure = rejection(node, response, json);
                if (failure.rejectsToken() && isOverruled(node) && overrules++ < Nodes.OVERRULES_MAX) {
                    continue;
                }
            } catch (InterruptedException e) {
                throw interrupted("a response of " + node, e);
            } catch (IOException e) {
                failure = noResponse(node + ": " + Nodes.reason(e), e);
            } catch (RuntimeException e) {
                failure = noResponse(node + " does not respond like a Roster node: " + response, e);
            }
            mayHaveApplied |= failure.mayHaveApplied;
            // A rejection is more informative than a failed connection.
            reported = reported == null || failure.status != 0 || reported.status == 0 ? failure : reported;
            reported.mayHaveApplied = mayHaveApplied;
            if (!failure.isRetryable || nowMs() >= endMs || !isWanted.getAsBoolean() || Thread.currentThread().isInterrupted()) {
                throw reported;
            }
            if (leftMs > 0 && failure.status == 0 && nowMs() - began > SERVED_AFTER_MS) {
                // Either a proxy closed the idle connection or the node is gone. The next attempt will show which.
                giveUp = Math.min(Math.max(giveUp, nowMs() + RETRY_MS), endMs);
                failures = 0;
                overrules = 0;
                if (!(failure.getCause() instanceof SocketTimeoutException)) {
                    continue;
                }
            }
            nodes.leave(node);
            if (++failures % nodes.count() == 0) {
                long pauseMs = Math.max(random(100 << rounds), response == null ? 0 : response.retryAfter * 1000L);
                if (nowMs() >= giveUp || !sleep(Math.min(pauseMs, Math.min(RETRY_MS, giveUp - nowMs())))) {
                    throw reported;
                }
            }
        }
    }

    /** Returns whether another node accepts the token that {@code rejecting} has rejected. */
    private boolean isOverruled(String rejecting) throws IOException, InterruptedException {
        long shareMs = endMs == Long.MAX_VALUE ? attemptMs : (endMs - nowMs()) / (nodes.count() + 1);
        int timeoutMs = (int) Math.max(Math.min(attemptMs, shareMs), 1);
        return Background.interruptibly(() -> nodes.overrule(rejecting, timeoutMs));
    }

    private Nodes.Response attempt(String node, long leftMs, int timeoutMs) throws IOException, InterruptedException {
        // A wait of 0 would take a waiter out of the queue of its lock.
        String wait = Math.max(leftMs, 1) + "ms";
        String all = query;
        if (waitMs > 0 && method.equals("POST")) {
            body.addProperty("wait", wait);
        } else if (waitMs > 0) {
            all += "&wait=" + wait;
        }
        String json = body == null ? null : body.toString();
        String target = path + all.replaceFirst("&", "?");
        // A thread that is cleaning up after an interrupt gets one attempt, unless the call is a long poll.
        if (waitMs == 0 && Thread.currentThread().isInterrupted()) {
            return nodes.sendTo(node, method, target, timeoutMs, "application/json", json, headers);
        }
        return Background.interruptibly(() -> nodes.sendTo(node, method, target, timeoutMs, "application/json", json, headers));
    }

    static RosterException rejection(String node, Nodes.Response response, JsonObject problem) {
        RosterException rejection = new RosterException(node + ": " + response, problem.get("code").getAsString(),
            response.status, problem.get("retryable").getAsBoolean(), null);
        rejection.mayHaveApplied = problem.get("outcome").getAsString().equals("unknown");
        rejection.revision = response.revision;
        return rejection;
    }

    static RosterException noResponse(String message, Exception cause) {
        RosterException failure = new RosterException(message, "", 0, true, cause);
        failure.mayHaveApplied = !(cause instanceof ConnectException || cause instanceof UnknownHostException
            || cause instanceof SSLHandshakeException);
        return failure;
    }

    /** Returns the exception for an interrupted wait, and restores the thread's interrupt flag. */
    static RosterException interrupted(String awaited, InterruptedException cause) {
        Thread.currentThread().interrupt();
        return noResponse("interrupted while waiting for " + awaited, cause);
    }

    /** Returns the time on a monotonic clock. */
    static long nowMs() {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime());
    }

    static long random(long bound) {
        return ThreadLocalRandom.current().nextLong(bound + 1);
    }

    /** Waits before a request that has failed on all nodes is sent again. */
    static void pauseBeforeRetry() {
        sleep(250 + random(500));
    }

    /** Sleeps. Returns false if the thread is interrupted, and leaves its interrupt flag set. */
    static boolean sleep(long ms) {
        try {
            Thread.sleep(Math.max(ms, 0));
            return true;
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            return false;
        }
    }
}
