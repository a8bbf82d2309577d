package roster.client;

/** Logs the failures of a repeated request, except those with the same code as the one before. Not thread-safe. */
final class Warning {
    private final String message;
    private String lastCode;

    Warning(String message) {
        this.message = message;
    }

    void log(RosterException failure) {
        if (!failure.code().equals(lastCode)) {
            Background.LOG.warning(message + ": " + failure.getMessage());
        }
        lastCode = failure.code();
    }

    /** Records that the request has succeeded. */
    void clear() {
        lastCode = null;
    }
}
