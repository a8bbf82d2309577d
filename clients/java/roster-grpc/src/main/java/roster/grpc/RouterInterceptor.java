package roster.grpc;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ChannelCredentials;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.Grpc;
import io.grpc.ManagedChannelBuilder;
import io.grpc.MethodDescriptor;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;
import roster.client.Instance;
import roster.client.Route;
import roster.client.Router;

/**
 * Sends each unary request that has a key to the owner of that key. All other calls go to the intercepted channel.
 *
 * <p>A call is retried if the worker's {@link GuardInterceptor guard} has rejected it, or if it certainly was not sent.
 * It waits for an owner until its deadline, and then fails with {@code DEADLINE_EXCEEDED} and the reason. Without a
 * deadline, it waits until it is cancelled, as with wait-for-ready. No thread is blocked meanwhile.
 *
 * <p>The interceptor has a channel of its own to each worker, which it closes after its last call, once the worker has
 * left or the router is closed. These channels have the authority of the intercepted channel, so a worker's certificate
 * must have that name. They have none of its other settings or interceptors: add this interceptor first, so that it
 * runs last.
 */
public final class RouterInterceptor implements ClientInterceptor {
    private record Target(Route.Endpoint endpoint, String authority) {
    }

    private final Router router;
    private final KeyFunction keys;
    private final Function<Instance, ManagedChannelBuilder<?>> builders;
    private final Map<Target, WorkerChannel> channels = new ConcurrentHashMap<>();

    /** @param credentials for the connections to the workers, such as {@code TlsChannelCredentials.create()} */
    public RouterInterceptor(Router router, KeyFunction keys, ChannelCredentials credentials) {
        this(router, keys, worker -> Grpc.newChannelBuilderForAddress(worker.ip(), worker.port(), credentials));
    }

    /** @param builders returns the builder of the channel to a worker, for settings such as keepalives */
    public RouterInterceptor(Router router, KeyFunction keys, Function<Instance, ManagedChannelBuilder<?>> builders) {
        this.router = router;
        this.keys = keys;
        this.builders = builders;
    }

    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
        if (method.getType() != MethodDescriptor.MethodType.UNARY) {
            return next.newCall(method, options);
        }
        return new RoutedCall<>(method, options, next, router, keys, route -> channelTo(route, next.authority()));
    }

    private WorkerChannel channelTo(Route route, String authority) {
        return channels.computeIfAbsent(new Target(route.endpoint(), authority), target -> {
            WorkerChannel worker = new WorkerChannel(builders.apply(route.owner()).overrideAuthority(authority).build());
            route.endpoint().onGone(() -> {
                channels.remove(target);
                // A worker that has left still responds to the calls that it has.
                worker.channel.shutdown();
            });
            return worker;
        });
    }
}
