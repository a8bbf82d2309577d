package roster.grpc;

import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import java.net.URI;
import roster.client.Roster;

/**
 * A gRPC name resolver for targets of the form {@code roster:///APP}. The channel's service config and balancer
 * apply as they do with {@code dns:///}; the default is {@code pick_first}. The percentages of a split, weights and
 * warm-up need the {@link RosterBalancerProvider policy roster}.
 *
 * <pre>{@code
 * NameResolverRegistry.getDefaultRegistry().register(new RosterResolverProvider(roster));
 * ManagedChannel channel = ManagedChannelBuilder.forTarget("roster:///pay")
 *     .defaultLoadBalancingPolicy("roster").usePlaintext().build();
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

    /**
     * Returns a lower priority than the DNS resolver's, so that DNS remains the default for targets without a scheme.
     */
    @Override
    protected int priority() {
        return 1;
    }
}
