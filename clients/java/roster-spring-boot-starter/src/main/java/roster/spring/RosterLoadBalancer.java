package roster.spring;

import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.loadbalancer.CompletionContext;
import org.springframework.cloud.client.loadbalancer.DefaultResponse;
import org.springframework.cloud.client.loadbalancer.EmptyResponse;
import org.springframework.cloud.client.loadbalancer.LoadBalancerLifecycle;
import org.springframework.cloud.client.loadbalancer.Request;
import org.springframework.cloud.client.loadbalancer.Response;
import org.springframework.cloud.loadbalancer.core.ReactorLoadBalancer;
import org.springframework.cloud.loadbalancer.core.ReactorServiceInstanceLoadBalancer;
import org.springframework.cloud.loadbalancer.core.RoundRobinLoadBalancer;
import org.springframework.cloud.loadbalancer.core.ServiceInstanceListSupplier;
import org.springframework.cloud.loadbalancer.support.LoadBalancerClientFactory;
import org.springframework.context.annotation.Bean;
import org.springframework.core.env.Environment;
import reactor.core.publisher.Mono;
import roster.client.Instances;

/**
 * Balances the calls of {@code @LoadBalanced} clients by {@link Instances#choose}. Spring's own balancer keeps each list
 * for 35 s, so it would go on calling an instance whose drain is complete. That one gets the calls of apps without an
 * instance in Roster, which another {@code DiscoveryClient} may know.
 */
final class RosterLoadBalancer
    implements ReactorServiceInstanceLoadBalancer, LoadBalancerLifecycle<Object, Object, ServiceInstance> {
    private final RosterDiscoveryClient discovery;
    private final String app;
    private final RoundRobinLoadBalancer others;

    private RosterLoadBalancer(RosterDiscoveryClient discovery, String app, LoadBalancerClientFactory factory) {
        this.discovery = discovery;
        this.app = app;
        others = new RoundRobinLoadBalancer(factory.getLazyProvider(app, ServiceInstanceListSupplier.class), app);
    }

    /** Spring loads this once for each app that is called. */
    static class Configuration {
        @Bean
        @ConditionalOnMissingBean(ReactorLoadBalancer.class)
        RosterLoadBalancer rosterLoadBalancer(RosterDiscoveryClient discovery, Environment environment,
                                              LoadBalancerClientFactory factory) {
            return new RosterLoadBalancer(discovery, LoadBalancerClientFactory.getName(environment), factory);
        }
    }

    private static final class Chosen extends RosterDiscoveryClient.Found {
        final Instances.Choice choice;

        Chosen(Instances.Choice choice) {
            super(choice.instance());
            this.choice = choice;
        }
    }

    @Override
    @SuppressWarnings("rawtypes")
    public Mono<Response<ServiceInstance>> choose(Request request) {
        return Mono.defer(() -> discovery.follow(app))
            .flatMap(cache -> Mono.justOrEmpty(cache.choose()))
            .<Response<ServiceInstance>>map(choice -> new DefaultResponse(new Chosen(choice)))
            // Spring's list may have come from Roster, while it had instances.
            .switchIfEmpty(Mono.defer(() -> others.choose(request))
                .map(other -> other.getServer() instanceof RosterDiscoveryClient.Found ? new EmptyResponse() : other));
    }

    @Override
    public void onStart(Request<Object> request) {
    }

    @Override
    public void onStartRequest(Request<Object> request, Response<ServiceInstance> response) {
    }

    @Override
    public void onComplete(CompletionContext<Object, ServiceInstance, Object> context) {
        Response<ServiceInstance> response = context.getLoadBalancerResponse();
        if (response != null && response.getServer() instanceof Chosen chosen) {
            chosen.choice.close();
        }
    }
}
