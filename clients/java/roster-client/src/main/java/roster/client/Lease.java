package roster.client;

import com.google.gson.JsonObject;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * A time in which the cluster cannot give this process's work to another. It ends a fifth of the TTL before the cluster
 * may do so, and is never renewed after its end.
 */
final class Lease {
    private static final Pattern PART = Pattern.compile("(\\d+)(ms|s|m|h)");

    private final CountDownLatch ended = new CountDownLatch(1);
    private volatile long sentMs;
    private volatile long untilMs;
    private volatile long intervalMs;
    volatile long ttlMs;

    /** Begins a lease with the response to a request that was sent at that time. */
    Lease(long sentMs, JsonObject answer) {
        take(sentMs, answer);
    }

    /** Returns false if the response comes too late. */
    synchronized boolean renew(long sentMs, JsonObject answer) {
        if (isSafe()) {
            take(sentMs, answer);
        }
        return isSafe();
    }

    private void take(long sentMs, JsonObject answer) {
        ttlMs = millis(answer.get("ttl").getAsString());
        intervalMs = Math.max(millis(answer.get("heartbeat_interval").getAsString()), 100);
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

    /** Returns the time until the next heartbeat. It varies, so that processes that began together drift apart. */
    long pauseMs(boolean hasFailed) {
        if (hasFailed) {
            return intervalMs / 20 + Call.random(intervalMs / 5);
        }
        // Like the lease, it counts from the last request, which may have taken long.
        return sentMs + intervalMs - Call.random(intervalMs / 10) - Call.nowMs();
    }

    /** Leaves a call time for another node before the TTL is over. */
    Call timed(Call call) {
        return call.within(Math.min(Math.max(intervalMs / 2, 250), 5_000), intervalMs);
    }

    /** Reads a duration as the API writes it: {@code 500ms}, {@code 1m30s}. */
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
