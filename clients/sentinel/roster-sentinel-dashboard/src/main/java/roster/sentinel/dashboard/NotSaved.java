package roster.sentinel.dashboard;

/** A failure to save a change or to read rules. The dashboard shows the message to the user. */
final class NotSaved extends RuntimeException {
    NotSaved(String message) {
        super("Roster: " + message);
    }
}
