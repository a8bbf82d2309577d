package roster.grpc;

import io.grpc.Attributes;
import io.grpc.ConnectivityState;
import io.grpc.ConnectivityStateInfo;
import io.grpc.EquivalentAddressGroup;
import io.grpc.LoadBalancer;
import io.grpc.Status;
import java.util.HashMap;
import java.util.HashSet;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.function.Supplier;
import roster.client.Instance;
import roster.client.Instances;

/**
 * Connects to all addresses from a {@link RosterResolver}, and lets its cache choose among those that are ready. The
 * fields are guarded by the channel's synchronization context.
 */
final class RosterBalancer extends LoadBalancer {
    /** The attribute of a resolution that has its cache. */
    static final Attributes.Key<Instances> CACHE = Attributes.Key.create("roster.cache");
    /** The attribute of an address that has the {@link #keyOf key} of its instances. */
    static final Attributes.Key<String> KEY = Attributes.Key.create("roster.key");

    private final Helper helper;
    private final Map<EquivalentAddressGroup, Connection> connections = new HashMap<>();
    private Instances cache;
    private Status lastError = Status.UNAVAILABLE.withDescription("the app has no instance in service");

    private static final class Connection {
        Subchannel subchannel;
        ConnectivityState state = ConnectivityState.CONNECTING;
    }

    RosterBalancer(Helper helper) {
        this.helper = helper;
    }

    static String keyOf(Instance instance) {
        return instance.ip() + ":" + instance.port();
    }

    @Override
    public void handleResolvedAddresses(ResolvedAddresses resolved) {
        cache = resolved.getAttributes().get(CACHE);
        if (cache == null) {
            handleNameResolutionError(Status.UNAVAILABLE.withDescription("the policy roster needs a roster:/// target"));
            return;
        }
        Set<EquivalentAddressGroup> wanted = new HashSet<>(resolved.getAddresses());
        wanted.removeIf(address -> address.getAttributes().get(KEY) == null);
        Map<EquivalentAddressGroup, Connection> removed = new HashMap<>(connections);
        removed.keySet().removeAll(wanted);
        connections.keySet().retainAll(wanted);
        wanted.removeAll(connections.keySet());
        wanted.forEach(this::connect);
        updatePicker();
        removed.values().forEach(connection -> connection.subchannel.shutdown());
    }

    @Override
    public void handleNameResolutionError(Status error) {
        lastError = error;
        updatePicker();
    }

    @Override
    public void shutdown() {
        connections.values().forEach(connection -> connection.subchannel.shutdown());
        connections.clear();
    }

    private void connect(EquivalentAddressGroup address) {
        Connection connection = new Connection();
        connections.put(address, connection);
        connection.subchannel = helper.createSubchannel(CreateSubchannelArgs.newBuilder().setAddresses(address).build());
        connection.subchannel.start(change -> {
            if (connections.get(address) == connection) {
                onChange(connection, change);
            }
        });
        connection.subchannel.requestConnection();
    }

    private void onChange(Connection connection, ConnectivityStateInfo change) {
        ConnectivityState state = change.getState();
        if (state == ConnectivityState.IDLE) {
            connection.subchannel.requestConnection();
        } else if (state == ConnectivityState.TRANSIENT_FAILURE) {
            lastError = change.getStatus();
            // A host name may have a new address.
            helper.refreshNameResolution();
        }
        // As in gRPC's own policies, a connection counts as failed until it is ready again.
        if (connection.state != ConnectivityState.TRANSIENT_FAILURE || state == ConnectivityState.READY) {
            connection.state = state;
        }
        updatePicker();
    }

    private void updatePicker() {
        Map<String, Subchannel> ready = new HashMap<>();
        connections.forEach((address, connection) -> {
            if (connection.state == ConnectivityState.READY) {
                ready.put(address.getAttributes().get(KEY), connection.subchannel);
            }
        });
        Instances instances = cache;
        if (!ready.isEmpty()) {
            publish(ConnectivityState.READY, () -> PickResult.withSubchannel(choose(instances, ready)));
        } else if (connections.values().stream().anyMatch(it -> it.state != ConnectivityState.TRANSIENT_FAILURE)) {
            publish(ConnectivityState.CONNECTING, PickResult::withNoResult);
        } else {
            PickResult failure = PickResult.withError(lastError);
            publish(ConnectivityState.TRANSIENT_FAILURE, () -> failure);
        }
    }

    private void publish(ConnectivityState state, Supplier<PickResult> pick) {
        helper.updateBalancingState(state, new SubchannelPicker() {
            @Override
            public PickResult pickSubchannel(PickSubchannelArgs args) {
                return pick.get();
            }
        });
    }

    private static Subchannel choose(Instances cache, Map<String, Subchannel> ready) {
        Optional<Instances.Choice> choice = cache.choose(instance -> ready.containsKey(keyOf(instance)));
        // gRPC does not report whether it uses a pick, so the call cannot be counted.
        choice.ifPresent(Instances.Choice::close);
        // The cache may be ahead of the channel. Any instance will do then, since drains wait for the channel.
        return choice.map(it -> ready.get(keyOf(it.instance()))).orElseGet(() -> ready.values().iterator().next());
    }
}
