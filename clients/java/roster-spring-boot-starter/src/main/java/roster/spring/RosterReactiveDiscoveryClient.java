package roster.spring;

import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.ReactiveDiscoveryClient;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;

/** Gives the responses of {@link RosterDiscoveryClient}, from the same caches, and blocks no thread. */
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
        return Mono.defer(() -> discovery.follow(app)).flatMapIterable(RosterDiscoveryClient::found);
    }

    @Override
    public Flux<String> getServices() {
        return Mono.defer(discovery::followApps).flatMapIterable(apps -> apps);
    }

    @Override
    public Mono<Void> reactiveProbe() {
        return Mono.empty();
    }
}
