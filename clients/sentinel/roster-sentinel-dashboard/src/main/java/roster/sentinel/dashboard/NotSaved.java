package roster.sentinel.dashboard;

/** A failure to save a change or to read rules. The dashboard shows the message to the user. */
final class NotSaved extends RuntimeException {
    /** The message without its prefix. */
    final String reason;

    NotSaved(String reason) {
        super("Roster: " + reason);
        this.reason = reason;
    }
}
