package roster.grpc;

import io.grpc.Metadata;
import io.grpc.ServerCall;
import io.grpc.Status;
import roster.client.NotOwnerException;

/** The form of a guard's rejection in gRPC, as docs/reference/keys.md specifies. */
final class Rejection {
    static final Metadata.Key<String> NOT_OWNER = key("roster-not-owner");
    static final Metadata.Key<String> PUSHBACK_MS = key("grpc-retry-pushback-ms");
    static final Metadata.Key<String> PREVIOUS_ATTEMPTS = key("grpc-previous-rpc-attempts");

    private Rejection() {
    }

    /** Rejects a call that has sent no response headers. */
    static void send(ServerCall<?, ?> call, Metadata requestHeaders, NotOwnerException why) {
        Metadata trailers = new Metadata();
        trailers.put(NOT_OWNER, why.shard());
        trailers.put(PUSHBACK_MS, switch (requestHeaders.get(PREVIOUS_ATTEMPTS)) {
            case null -> "100";
            case "0" -> "100";
            case "1" -> "1000";
            case "2" -> "4000";
            default -> "10000";
        });
        call.close(Status.RESOURCE_EXHAUSTED.withDescription(why.getMessage()), trailers);
    }

    static boolean matches(Status status, Metadata trailers) {
        return status.getCode() == Status.Code.RESOURCE_EXHAUSTED && trailers.containsKey(NOT_OWNER);
    }

    private static Metadata.Key<String> key(String name) {
        return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
    }
}
