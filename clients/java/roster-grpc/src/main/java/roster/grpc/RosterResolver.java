package roster.grpc;

import io.grpc.Attributes;
import io.grpc.EquivalentAddressGroup;
import io.grpc.NameResolver;
import io.grpc.Status;
import java.net.InetSocketAddress;
import java.util.Collections;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.logging.Logger;
import java.util.stream.Collectors;
import roster.client.Instance;
import roster.client.Instances;
import roster.client.Roster;
import roster.client.RosterException;

/**
 * Resolves an app to its instances for a gRPC channel. The fields are guarded by the channel's synchronization context.
 */
final class RosterResolver extends NameResolver {
    /** An address to which no connection can be made. */
    private static final List<EquivalentAddressGroup> NOWHERE =
        Collections.singletonList(new EquivalentAddressGroup(InetSocketAddress.createUnresolved("no-instance.invalid", 0)));

    private final Roster roster;
    private final String app;
    private final String authority;
    private final Args args;
    private Listener2 listener;
    private CompletableFuture<Instances> cache;
    private boolean isShutDown;
    // These two fields are owned by `update` instead.
    private final AtomicBoolean isUpdateDue = new AtomicBoolean();
    private Set<EquivalentAddressGroup> passed;

    RosterResolver(Roster roster, String app, String authority, Args args) {
        this.roster = roster;
        this.app = app;
        this.authority = authority;
        this.args = args;
    }

    @Override
    public String getServiceAuthority() {
        return authority;
    }

    @Override
    public void start(Listener2 listener) {
        this.listener = listener;
        refresh();
    }

    /**
     * Resolves again, since a host name may have a new address. gRPC calls this, with backoff, after an error or a
     * failed connection.
     */
    @Override
    public void refresh() {
        if (cache != null && !cache.isCompletedExceptionally()) {
            if (!isUpdateDue.getAndSet(true)) {
                cache.thenAcceptAsync(this::update, args.getOffloadExecutor());
            }
            return;
        }
        isUpdateDue.set(false);
        CompletableFuture<Instances> attempt = cache = new CompletableFuture<>();
        args.getOffloadExecutor().execute(() -> {
            try {
                Instances instances = roster.watchInstances(app);
                instances.addListener(changed -> update(instances));
                attempt.complete(instances);
            } catch (RosterException e) {
                attempt.completeExceptionally(e);
                Status status = Status.UNAVAILABLE.withDescription(e.getMessage()).withCause(e);
                args.getSynchronizationContext().execute(() -> fail(status));
            }
        });
    }

    /**
     * Passes the instances to the channel and blocks until the channel has applied them. Blocking ensures that a drain
     * is not acknowledged while the channel still uses the old instances.
     */
    private synchronized void update(Instances instances) {
        isUpdateDue.set(false);
        List<EquivalentAddressGroup> addresses = instances.near().stream().filter(it -> it.port() > 0 && it.port() < 65_536)
            .map(RosterResolver::addressOf).collect(Collectors.toList());
        Set<EquivalentAddressGroup> before = passed;
        passed = new HashSet<>(addresses);
        if (passed.equals(before)) {
            return;
        }
        // Shuffle, so that clients that use pick_first do not all choose the same instance.
        Collections.shuffle(addresses);
        CompletableFuture<Void> applied = new CompletableFuture<>();
        args.getSynchronizationContext().execute(() -> {
            replace(addresses, instances);
            // The channel has only queued the addresses so far.
            args.getSynchronizationContext().execute(() -> applied.complete(null));
        });
        applied.join();
    }

    private static EquivalentAddressGroup addressOf(Instance instance) {
        Attributes attributes = Attributes.newBuilder().set(RosterBalancer.KEY, RosterBalancer.keyOf(instance)).build();
        return new EquivalentAddressGroup(new InetSocketAddress(instance.ip(), instance.port()), attributes);
    }

    private void replace(List<EquivalentAddressGroup> addresses, Instances instances) {
        // After an empty list or an error, round_robin would keep calling its previous addresses.
        pass(addresses.isEmpty() ? NOWHERE : addresses, instances);
        if (addresses.isEmpty()) {
            fail(Status.UNAVAILABLE.withDescription("the app " + app + " has no instance in service"));
        }
    }

    /**
     * Passes the addresses to the gRPC channel. The result contains no service config, so that the channel keeps the
     * config that the application has set.
     */
    private void pass(List<EquivalentAddressGroup> addresses, Instances instances) {
        if (!isShutDown) {
            Attributes attributes = Attributes.newBuilder().set(RosterBalancer.CACHE, instances).build();
            listener.onResult(ResolutionResult.newBuilder().setAddresses(addresses).setAttributes(attributes).build());
        }
    }

    private void fail(Status status) {
        if (!isShutDown) {
            listener.onError(status);
        }
    }

    @Override
    public void shutdown() {
        isShutDown = true;
        if (cache != null) {
            cache.thenAcceptAsync(RosterResolver::close);
        }
    }

    private static void close(Instances instances) {
        try {
            instances.close();
        } catch (RosterException e) {
            Logger.getLogger("roster.grpc").fine("cannot unsubscribe; drains will wait a little longer for this channel: " + e.getMessage());
        }
    }
}
