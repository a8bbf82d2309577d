package roster.grpc;

import java.nio.charset.StandardCharsets;
import java.util.function.Function;

/** Finds the key of a unary request. Callers and workers must use the same function. */
@FunctionalInterface
public interface KeyFunction {
    /** Returns the key of a request message, or null if any worker may serve the request. */
    byte[] keyOf(Object request);

    /** Returns a function for keys that are text, which it encodes in UTF-8. {@code text} may return null. */
    static KeyFunction ofText(Function<Object, String> text) {
        return request -> {
            String key = text.apply(request);
            return key == null ? null : key.getBytes(StandardCharsets.UTF_8);
        };
    }
}
