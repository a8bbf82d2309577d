package roster.client;

/**
 * No connection to the owner of a key could be made, so the request was certainly not sent. Throw this to make {@link
 * Router#call} retry. Never throw it for a connection that broke.
 */
public final class NotConnectedException extends Exception {
    /** @param cause such as a {@link java.net.ConnectException} */
    public NotConnectedException(Throwable cause) {
        super(cause);
    }
}
