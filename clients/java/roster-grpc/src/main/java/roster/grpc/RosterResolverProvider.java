package roster.grpc;

import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import java.net.URI;
import roster.client.Roster;

/**
 * Lets gRPC call the instances of an app, by the target {@code roster:///APP}. Weights and warm-up do not apply. The
 * channel's service config and balancer apply as they do with {@code dns:///}; the default is {@code pick_first}.
 *
 * <pre>{@code
 * NameResolverRegistry.getDefaultRegistry().register(new RosterResolverProvider(roster));
 * ManagedChannel channel = ManagedChannelBuilder.forTarget("roster:///pay")
 *     .defaultLoadBalancingPolicy("round_robin").usePlaintext().build();
 * }</pre>
 */
public final class RosterResolverProvider extends NameResolverProvider {
    private final Roster roster;

    public RosterResolverProvider(Roster roster) {
        this.roster = roster;
    }

    @Override
    public NameResolver newNameResolver(URI target, NameResolver.Args args) {
        if (!getDefaultScheme().equals(target.getScheme())) {
            return null;
        }
        if (target.getAuthority() != null || target.getPath() == null || target.getPath().length() < 2) {
            throw new IllegalArgumentException(target + " names no app; write roster:///APP");
        }
        return new RosterResolver(roster, target.getPath().substring(1), target.getRawPath().substring(1), args);
    }

    @Override
    public String getDefaultScheme() {
        return "roster";
    }

    @Override
    protected boolean isAvailable() {
        return true;
    }

    /** Below that of DNS, which stays the resolver of targets without a scheme. */
    @Override
    protected int priority() {
        return 1;
    }
}
