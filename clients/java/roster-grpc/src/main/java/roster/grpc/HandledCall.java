package roster.grpc;

import io.grpc.ForwardingServerCall;
import io.grpc.Metadata;
import io.grpc.ServerCall;
import io.grpc.Status;
import java.util.concurrent.CompletableFuture;

/**
 * A call that has reached its handler, and so must not be taken for a rejection.
 *
 * <p>A caller over xDS retries every {@code RESOURCE_EXHAUSTED}, and an earlier interceptor can turn any outcome into
 * that status. So such a caller is forbidden to retry anything but {@code UNAVAILABLE}.
 */
final class HandledCall<Q, R> extends ForwardingServerCall.SimpleForwardingServerCall<Q, R> {
    /** The request header with which a caller over xDS names the key's shard. */
    private static final Metadata.Key<String> SHARD = Metadata.Key.of("roster-shard", Metadata.ASCII_STRING_MARSHALLER);

    /** Completes when the handler has ended the call. */
    final CompletableFuture<Void> ended = new CompletableFuture<>();
    private final boolean isOverXds;

    HandledCall(ServerCall<Q, R> call, Metadata requestHeaders) {
        super(call);
        isOverXds = requestHeaders.containsKey(SHARD);
    }

    @Override
    public void close(Status status, Metadata trailers) {
        try {
            // The handler may be passing on a rejection from another service.
            trailers.discardAll(Rejection.NOT_OWNER);
            if (isFinal(status)) {
                trailers.discardAll(Rejection.PUSHBACK_MS);
                trailers.put(Rejection.PUSHBACK_MS, "-1");
            }
            super.close(status, trailers);
        } finally {
            ended.complete(null);
        }
    }

    /**
     * After an exception, an earlier interceptor may close the call, with trailers that this class cannot change. So
     * send the response headers: neither gRPC nor the router retries a call that has them.
     */
    void onThrown(Throwable error) {
        Status status = Status.fromThrowable(error);
        if (isFinal(status) || status.getCode() == Status.Code.RESOURCE_EXHAUSTED) {
            try {
                sendHeaders(new Metadata());
            } catch (IllegalStateException _) {
                // The handler has sent the headers, or has closed the call.
            }
        }
    }

    private boolean isFinal(Status status) {
        return isOverXds && status.getCode() != Status.Code.UNAVAILABLE;
    }
}
