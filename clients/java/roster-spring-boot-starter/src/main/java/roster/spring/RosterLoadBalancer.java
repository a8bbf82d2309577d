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
import org.springframework.cloud.loadbalancer.support.LoadBalancerClientFactory;
import org.springframework.context.annotation.Bean;
import org.springframework.core.env.Environment;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;
import roster.client.Instances;

/**
 * Balances the calls of {@code @LoadBalanced} clients by {@link Instances#choose}. Spring's own balancer keeps each list
 * for 35 s, so it would go on calling an instance whose drain is complete.
 */
final class RosterLoadBalancer
    implements ReactorServiceInstanceLoadBalancer, LoadBalancerLifecycle<Object, Object, ServiceInstance> {
    private final RosterDiscoveryClient discovery;
    private final String app;

    private RosterLoadBalancer(RosterDiscoveryClient discovery, String app) {
        this.discovery = discovery;
        this.app = app;
    }

    /** Spring loads this once for each app that is called. */
    static class Configuration {
        @Bean
        @ConditionalOnMissingBean(ReactorLoadBalancer.class)
        RosterLoadBalancer rosterLoadBalancer(RosterDiscoveryClient discovery, Environment environment) {
            return new RosterLoadBalancer(discovery, LoadBalancerClientFactory.getName(environment));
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
        Mono<Response<ServiceInstance>> chosen = Mono.fromSupplier(() -> discovery.follow(app).choose()
            .<Response<ServiceInstance>>map(choice -> new DefaultResponse(new Chosen(choice))).orElseGet(EmptyResponse::new));
        return discovery.follows(app) ? chosen : chosen.subscribeOn(Schedulers.boundedElastic());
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
