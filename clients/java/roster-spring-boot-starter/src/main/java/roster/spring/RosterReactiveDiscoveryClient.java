package roster.spring;

import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.ReactiveDiscoveryClient;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;

/** The non-blocking counterpart of {@link RosterDiscoveryClient}. Both use the same caches. */
public final class RosterReactiveDiscoveryClient implements ReactiveDiscoveryClient {
    private final RosterDiscoveryClient discovery;

    RosterReactiveDiscoveryClient(RosterDiscoveryClient discovery) {
        this.discovery = discovery;
    }

    @Override
    public String description() {
        return discovery.description();
    }

    @Override
    public int getOrder() {
        return discovery.getOrder();
    }

    @Override
    public Flux<ServiceInstance> getInstances(String app) {
        return Mono.defer(() -> discovery.watchInstances(app)).flatMapIterable(RosterDiscoveryClient::found);
    }

    @Override
    public Flux<String> getServices() {
        return Mono.defer(discovery::watchApps).flatMapIterable(apps -> apps);
    }

    @Override
    public Mono<Void> reactiveProbe() {
        return Mono.empty();
    }
}
