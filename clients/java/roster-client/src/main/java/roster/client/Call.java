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

/** A request that is safe to send twice. It goes to one node after the other, until one answers or the time is over. */
final class Call {
    /** A request that waits is sent again after this time, so that a silent node is noticed. */
    static final Duration POLL_WAIT = Duration.ofSeconds(10);
    static final long RETRY_MS = 5_000;
    /** A request that a node has held for this long does not count as a failure when it breaks. */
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

    /** Joins segments below {@code /v1}. */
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

    /** Lets a node hold the request. A {@code POST} has the time in its body. Failures are retried as long. */
    Call waiting(Duration wait) {
        waitMs = wait.toMillis();
        retryMs = Math.max(retryMs, waitMs);
        return this;
    }

    /** Sets the time for one node to answer, and that for all attempts. */
    Call within(long attemptMs, long retryMs) {
        this.attemptMs = attemptMs;
        this.retryMs = retryMs;
        return this;
    }

    /** Retries until this time. However many nodes are silent, the call outlasts it only by the time for one answer. */
    Call until(long giveUpMs) {
        retryMs = giveUpMs - nowMs();
        endMs = giveUpMs + attemptMs;
        return this;
    }

    /** Ends the retries when the condition is false. */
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
                JsonObject answer = JsonParser.parseString(response.body).getAsJsonObject();
                if (response.status / 100 == 2) {
                    revision = response.revision;
                    return answer;
                }
                failure = rejection(node, response, answer);
            } catch (InterruptedException e) {
                throw interrupted("a response of " + node, e);
            } catch (IOException e) {
                failure = unanswered(node + ": " + Nodes.reason(e), e);
            } catch (RuntimeException e) {
                failure = unanswered(node + " does not answer like Roster: " + response, e);
            }
            mayHaveApplied |= failure.mayHaveApplied;
            // A rejection says more than a connection that failed.
            reported = reported == null || failure.status != 0 || reported.status == 0 ? failure : reported;
            reported.mayHaveApplied = mayHaveApplied;
            if (!failure.isRetryable || nowMs() >= endMs || !isWanted.getAsBoolean() || Thread.currentThread().isInterrupted()) {
                throw reported;
            }
            if (leftMs > 0 && failure.status == 0 && nowMs() - began > SERVED_AFTER_MS) {
                // A proxy has ended a silent connection, or the node is gone, which the next attempt shows.
                giveUp = Math.min(Math.max(giveUp, nowMs() + RETRY_MS), endMs);
                failures = 0;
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

    private Nodes.Response attempt(String node, long leftMs, int timeoutMs) throws IOException, InterruptedException {
        // A wait of 0 would take a waiter out of the queue of its lock.
        String wait = Math.max(leftMs, 1) + "ms";
        String all = query;
        if (waitMs > 0 && method.equals("POST")) {
            body.addProperty("wait", wait);
        } else if (waitMs > 0) {
            all += "&wait=" + wait;
        }
        String text = body == null ? null : body.toString();
        String target = path + all.replaceFirst("&", "?");
        // A thread that cleans up after an interrupt gets one attempt, unless that would wait.
        if (waitMs == 0 && Thread.currentThread().isInterrupted()) {
            return nodes.sendTo(node, method, target, timeoutMs, "application/json", text, headers);
        }
        return Background.interruptibly(() -> nodes.sendTo(node, method, target, timeoutMs, "application/json", text, headers));
    }

    static RosterException rejection(String node, Nodes.Response response, JsonObject problem) {
        RosterException rejection = new RosterException(node + ": " + response, problem.get("code").getAsString(),
            response.status, problem.get("retryable").getAsBoolean(), null);
        rejection.mayHaveApplied = problem.get("outcome").getAsString().equals("unknown");
        rejection.revision = response.revision;
        return rejection;
    }

    static RosterException unanswered(String message, Exception cause) {
        RosterException failure = new RosterException(message, "", 0, true, cause);
        failure.mayHaveApplied = !(cause instanceof ConnectException || cause instanceof UnknownHostException
            || cause instanceof SSLHandshakeException);
        return failure;
    }

    /** Returns the failure of a wait. The thread stays interrupted. */
    static RosterException interrupted(String awaited, InterruptedException cause) {
        Thread.currentThread().interrupt();
        return unanswered("interrupted while waiting for " + awaited, cause);
    }

    /** Returns the time on a monotonic clock. */
    static long nowMs() {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime());
    }

    static long random(long bound) {
        return ThreadLocalRandom.current().nextLong(bound + 1);
    }

    /** Returns false if the thread is interrupted, which it stays. */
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
