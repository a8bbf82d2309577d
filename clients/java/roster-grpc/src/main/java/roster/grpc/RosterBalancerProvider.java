package roster.grpc;

import io.grpc.LoadBalancer;
import io.grpc.LoadBalancerProvider;

/**
 * The gRPC load balancing policy {@code roster}, for {@code roster:///} targets. It picks instances as
 * {@link roster.client.Instances#choose} does, so the app's split, weights and warm-up apply. gRPC finds it on the class
 * path.
 */
public final class RosterBalancerProvider extends LoadBalancerProvider {
    @Override
    public LoadBalancer newLoadBalancer(LoadBalancer.Helper helper) {
        return new RosterBalancer(helper);
    }

    @Override
    public String getPolicyName() {
        return "roster";
    }

    @Override
    public boolean isAvailable() {
        return true;
    }

    /** Returns gRPC's default priority. */
    @Override
    public int getPriority() {
        return 5;
    }
}
