package roster.spring;

import java.util.List;
import java.util.Optional;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.loadbalancer.CompletionContext;
import org.springframework.cloud.client.loadbalancer.DefaultResponse;
import org.springframework.cloud.client.loadbalancer.LoadBalancerLifecycle;
import org.springframework.cloud.client.loadbalancer.Request;
import org.springframework.cloud.client.loadbalancer.Response;
import org.springframework.cloud.client.loadbalancer.RetryableRequestContext;
import org.springframework.cloud.loadbalancer.core.DelegatingServiceInstanceListSupplier;
import org.springframework.cloud.loadbalancer.core.NoopServiceInstanceListSupplier;
import org.springframework.cloud.loadbalancer.core.ReactorLoadBalancer;
import org.springframework.cloud.loadbalancer.core.ReactorServiceInstanceLoadBalancer;
import org.springframework.cloud.loadbalancer.core.RoundRobinLoadBalancer;
import org.springframework.cloud.loadbalancer.core.ServiceInstanceListSupplier;
import org.springframework.cloud.loadbalancer.support.LoadBalancerClientFactory;
import org.springframework.context.annotation.Bean;
import org.springframework.core.env.Environment;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import roster.client.Instances;

/**
 * Balances the calls of {@code @LoadBalanced} clients with {@link Instances#choose}. Spring's own balancer caches each
 * instance list for 35 s, so it would keep calling an instance that has been drained. Spring's balancer is therefore
 * used only as a fallback for apps that have no instance in Roster, since another {@code DiscoveryClient} may know
 * them.
 */
final class RosterLoadBalancer
    implements ReactorServiceInstanceLoadBalancer, LoadBalancerLifecycle<Object, Object, ServiceInstance> {
    private final RosterDiscoveryClient discovery;
    private final String app;
    private final RoundRobinLoadBalancer others;

    private RosterLoadBalancer(RosterDiscoveryClient discovery, String app, LoadBalancerClientFactory factory) {
        this.discovery = discovery;
        this.app = app;
        others = new RoundRobinLoadBalancer(new ObjectProvider<>() {
            @Override
            public ServiceInstanceListSupplier getIfAvailable() {
                return new Elsewhere(factory.getLazyProvider(app, ServiceInstanceListSupplier.class)
                    .getIfAvailable(NoopServiceInstanceListSupplier::new));
            }
        }, app);
    }

    /**
     * Supplies the instances that Spring has found in other registries, excluding any that are also registered in
     * Roster. This fallback is used only when Roster has no available instance of the app.
     */
    private final class Elsewhere extends DelegatingServiceInstanceListSupplier {
        Elsewhere(ServiceInstanceListSupplier all) {
            super(all);
        }

        @Override
        public Flux<List<ServiceInstance>> get() {
            return delegate.get().concatMap(all -> discovery.unknown(app, all));
        }

        @Override
        @SuppressWarnings("rawtypes")
        public Flux<List<ServiceInstance>> get(Request request) {
            return delegate.get(request).concatMap(all -> discovery.unknown(app, all));
        }
    }

    /** The load balancer configuration. Spring loads it once for each app to which this application sends requests. */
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
        return Mono.defer(() -> discovery.watchInstances(app))
            .flatMap(cache -> Mono.justOrEmpty(choose(cache, request)))
            .<Response<ServiceInstance>>map(choice -> new DefaultResponse(new Chosen(choice)))
            .switchIfEmpty(Mono.defer(() -> others.choose(request)));
    }

    /** Picks an instance. A retry avoids the instance that failed, if there is another one. */
    private static Optional<Instances.Choice> choose(Instances cache, Request<?> request) {
        ServiceInstance failed = request != null && request.getContext() instanceof RetryableRequestContext retry
            ? retry.getPreviousServiceInstance() : null;
        return failed == null ? cache.choose()
            : cache.choose(it -> it.port() != failed.getPort() || !it.ip().equals(failed.getHost())).or(cache::choose);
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
