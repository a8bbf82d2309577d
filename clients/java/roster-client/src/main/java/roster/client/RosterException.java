package roster.client;

import java.io.IOException;

/** A failed call: either a node rejected it, or no response arrived. */
public final class RosterException extends IOException {
    private final String code;
    final int status;
    final boolean isRetryable;
    boolean mayHaveApplied;
    /** The node's revision when it rejected the call, or null. */
    String revision;

    RosterException(String message, String code, int status, boolean isRetryable, Throwable cause) {
        super(message, cause);
        this.code = code;
        this.status = status;
        this.isRetryable = isRetryable;
    }

    /** Returns the API's error code, such as {@code lock-held}; empty if no node responded. */
    public String code() {
        return code;
    }

    /** Returns whether a write may have taken effect despite the error. */
    public boolean mayHaveApplied() {
        return mayHaveApplied;
    }

    boolean rejectsToken() {
        return code.equals("unauthenticated");
    }

    boolean isGone() {
        return code.equals("unknown-instance") || code.equals("unknown-app") || code.equals("unknown-session");
    }
}
