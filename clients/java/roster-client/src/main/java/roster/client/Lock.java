package roster.client;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.UUID;

/** A request for a lock, or a candidacy in an election, with its own session. Closing it releases the lock. */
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
     * Waits in a fair queue until this process holds the lock or leads the election. If the wait times out, a candidate
     * in an election keeps its place in the queue, but a request for a lock loses its place.
     *
     * @return false if the wait timed out
     * @throws RosterException if the session is lost or closed, in which case a new request is needed to get the lock.
     * Also thrown if the thread is interrupted. Close this request after an interrupt, because it could otherwise still
     * acquire the lock
     */
    public boolean acquire(Duration wait) throws RosterException {
        long until = Call.nowMs() + wait.toMillis();
        do {
            long leftMs = Math.min(Math.max(until - Call.nowMs(), 0), WAIT_MAX.toMillis());
            try {
                JsonElement token = acquireCall().waiting(Duration.ofMillis(leftMs)).send().get("fencing_token");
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
            throw new RosterException("the session was lost before the lock was granted; make a new request", "unknown-session", 404, false, null);
        }
        return fencingToken > 0;
    }

    /** Changes the value that an election publishes for this candidate, such as its address. */
    public void publish(String value) throws RosterException {
        request.addProperty("value", value);
        acquireCall().send();
    }

    /**
     * Returns the fencing token, or 0 before the lock is held. The token is higher than that of any earlier holder.
     * Send it with each write, so that the receiver can reject writes with a lower token.
     */
    public long fencingToken() {
        return fencingToken;
    }

    /**
     * Returns whether the lock is held. This becomes false before another process can acquire the lock, unless an
     * operator forcibly releases it.
     */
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

    /**
     * Releases the lock, or leaves its queue, by closing the session.
     *
     * @throws RosterException if the session could not be closed. The lock is then released when the TTL expires
     */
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

    private Call acquireCall() {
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

    /**
     * Watches the lock and checks after each change that this process still holds it, because an operator can forcibly
     * release it.
     */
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
