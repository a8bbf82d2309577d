package roster.sentinel.dashboard;

/** Thrown when a change could not be made, or rules cannot be shown. The dashboard's pages show the message. */
final class NotSaved extends RuntimeException {
    NotSaved(String message) {
        super("Roster: " + message);
    }
}
