package roster.client;

import java.io.IOException;

/** The failure of a call: the rejection of a node, or the lack of a response. */
public final class RosterException extends IOException {
    private final String code;
    final int status;
    final boolean isRetryable;
    boolean mayHaveApplied;
    /** The revision of a rejection, or null. */
    String revision;

    RosterException(String message, String code, int status, boolean isRetryable, Throwable cause) {
        super(message, cause);
        this.code = code;
        this.status = status;
        this.isRetryable = isRetryable;
    }

    /** Returns the name of the rejection, such as {@code lock-held}; empty if no node answered. */
    public String code() {
        return code;
    }

    /** Returns whether a write may have taken effect nevertheless. */
    public boolean mayHaveApplied() {
        return mayHaveApplied;
    }

    boolean isGone() {
        return code.equals("unknown-instance") || code.equals("unknown-app") || code.equals("unknown-session");
    }
}
