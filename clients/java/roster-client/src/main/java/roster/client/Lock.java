package roster.client;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.UUID;

/** A request for a lock, or a candidacy in an election, on a session of its own. Closing it passes the lock on. */
public final class Lock implements AutoCloseable {
    /** The longest wait that a node accepts. */
    private static final Duration WAIT_MAX = Duration.ofMinutes(10);

    private final Nodes nodes;
    private final String path;
    private final String verb;
    private final JsonObject request;
    private final String session;
    private final Lease lease;
    private volatile long fencingToken;

    Lock(Nodes nodes, String path, String verb, JsonObject request, Duration ttl) throws RosterException {
        this.nodes = nodes;
        this.path = path;
        this.verb = verb;
        this.request = request;
        JsonObject body = new JsonObject();
        body.addProperty("ttl", ttl.toMillis() + "ms");
        long sent = Call.nowMs();
        JsonObject opened = new Call(nodes, "POST", Call.path("sessions")).body(body)
            .header("Idempotency-Key", UUID.randomUUID().toString()).send();
        session = opened.get("session").getAsString();
        request.addProperty("session", session);
        lease = new Lease(sent, opened);
        Background.start("heartbeats", this::keep);
    }

    /**
     * Waits in a fair queue until this process holds the lock or leads. After {@code wait}, a candidate keeps its place,
     * and a waiter for a lock loses it.
     *
     * @return false if the wait is over
     * @throws RosterException if the session is lost or closed, after which only a new request can get the lock.
     *                         Also after an interrupt: close this request then, or it may still get the lock
     */
    public boolean acquire(Duration wait) throws RosterException {
        long until = Call.nowMs() + wait.toMillis();
        do {
            long leftMs = Math.min(Math.max(until - Call.nowMs(), 0), WAIT_MAX.toMillis());
            try {
                JsonElement token = ask().waiting(Duration.ofMillis(leftMs)).send().get("fencing_token");
                if (!token.isJsonNull() && fencingToken == 0) {
                    fencingToken = token.getAsLong();
                    Background.start("lock", this::guard);
                }
            } catch (RosterException e) {
                if (!e.code().equals("lock-held")) {
                    throw e;
                }
            }
        } while (fencingToken == 0 && Call.nowMs() < until);
        if (fencingToken > 0 && !lease.isSafe()) {
            throw new RosterException("the session was lost before its grant arrived; make a new request", "unknown-session", 404, false, null);
        }
        return fencingToken > 0;
    }

    /** Changes the value that an election publishes for this candidate, such as its address. */
    public void publish(String value) throws RosterException {
        request.addProperty("value", value);
        ask().send();
    }

    /**
     * Returns a number that is higher than those of all earlier holders; 0 before the lock is held. Send it with each
     * write, and let the receiver reject lower ones.
     */
    public long fencingToken() {
        return fencingToken;
    }

    /** Returns whether the lock is held. It ends before another process can get it, unless an operator takes it away. */
    public boolean isHeld() {
        return fencingToken > 0 && lease.isSafe();
    }

    /** Calls a listener, in a thread of its own, when the lock is lost or closed. */
    public void onLost(Runnable listener) {
        lease.onEnd(listener);
    }

    /** Waits until the lock is lost or closed. */
    public void awaitLost() throws InterruptedException {
        lease.awaitEnd();
    }

    /** @throws RosterException if the lock passes on only when the TTL is over */
    @Override
    public void close() throws RosterException {
        lease.end();
        try {
            new Call(nodes, "DELETE", Call.path("sessions", session)).send();
        } catch (RosterException e) {
            if (!e.isGone()) {
                throw e;
            }
        }
    }

    private Call ask() {
        return new Call(nodes, "POST", path + verb).body(request.deepCopy()).onlyWhile(lease::isSafe);
    }

    private void keep() {
        for (boolean hasFailed = false; Call.sleep(lease.pauseMs(hasFailed)) && lease.isSafe(); ) {
            long sent = Call.nowMs();
            try {
                lease.renew(sent, lease.timed(new Call(nodes, "PUT", Call.path("sessions", session, "heartbeat"))).send());
                hasFailed = false;
            } catch (RosterException e) {
                hasFailed = true;
                if (e.isGone()) {
                    lease.end();
                }
            }
        }
    }

    /** Checks the lock after each of its changes, since an operator may take it away. */
    private void guard() {
        Background.poll(() -> new Call(nodes, "GET", path), lease::isSafe, (lock, failure) -> {
            try {
                Call check = new Call(nodes, "GET", path + "/check").query("fencing_token", fencingToken);
                if (!check.send().get("holds").getAsBoolean()) {
                    lease.end();
                }
                return true;
            } catch (RosterException e) {
                return false;
            }
        });
    }
}
