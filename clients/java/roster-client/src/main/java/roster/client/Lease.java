package roster.client;

import com.google.gson.JsonObject;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * A period during which the cluster cannot give this process's work to another process. As a safety margin, the lease
 * expires one fifth of the TTL before the cluster could reassign the work. An expired lease cannot be renewed.
 */
final class Lease {
    private static final Pattern PART = Pattern.compile("(\\d+)(ms|s|m|h)");

    private final CountDownLatch ended = new CountDownLatch(1);
    private volatile long sentMs;
    private volatile long untilMs;
    private volatile long intervalMs;
    volatile long ttlMs;

    /** Starts a lease from the response to a request that was sent at {@code sentMs}. */
    Lease(long sentMs, JsonObject response) {
        take(sentMs, response);
    }

    /** Extends the lease. Returns false if it has already expired. */
    synchronized boolean renew(long sentMs, JsonObject response) {
        if (isSafe()) {
            take(sentMs, response);
        }
        return isSafe();
    }

    private void take(long sentMs, JsonObject response) {
        ttlMs = millis(response.get("ttl").getAsString());
        intervalMs = Math.max(millis(response.get("heartbeat_interval").getAsString()), 100);
        this.sentMs = sentMs;
        untilMs = sentMs + ttlMs * 4 / 5;
    }

    synchronized boolean isSafe() {
        if (Call.nowMs() >= untilMs) {
            end();
        }
        return ended.getCount() > 0;
    }

    void end() {
        ended.countDown();
    }

    void awaitEnd() throws InterruptedException {
        while (isSafe()) {
            ended.await(untilMs - Call.nowMs(), TimeUnit.MILLISECONDS);
        }
    }

    /** Runs a listener in a thread of its own when the lease has ended. */
    void onEnd(Runnable listener) {
        Background.start("lease", () -> {
            try {
                awaitEnd();
            } catch (InterruptedException e) {
                end();
            }
            Background.notify(listener);
        });
    }

    /**
     * Returns the delay before the next heartbeat. It has jitter, so that processes that started together drift apart.
     */
    long pauseMs(boolean hasFailed) {
        if (hasFailed) {
            return intervalMs / 20 + Call.random(intervalMs / 5);
        }
        // Like the lease, the interval counts from when the last request was sent. That request may have been slow.
        return sentMs + intervalMs - Call.random(intervalMs / 10) - Call.nowMs();
    }

    /** Sets a call's timeouts so that there is time to try another node before the TTL expires. */
    Call timed(Call call) {
        return call.within(Math.min(Math.max(intervalMs / 2, 250), 5_000), intervalMs);
    }

    /** Parses a duration in the API's format, such as {@code 500ms} or {@code 1m30s}, into milliseconds. */
    static long millis(String text) {
        long sum = 0;
        for (Matcher part = PART.matcher(text); part.find(); ) {
            String unit = part.group(2);
            long factor = unit.equals("ms") ? 1 : unit.equals("s") ? 1_000 : unit.equals("m") ? 60_000 : 3_600_000;
            sum += Long.parseLong(part.group(1)) * factor;
        }
        return sum;
    }
}
