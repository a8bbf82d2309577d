package roster.spring;

import java.io.UncheckedIOException;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.commons.logging.LogFactory;
import org.springframework.cloud.client.DefaultServiceInstance;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import roster.client.Instance;
import roster.client.Instances;
import roster.client.Roster;
import roster.client.RosterException;

/** Finds the instances that may be called. The first request for an app begins to follow it; later ones read memory. */
public final class RosterDiscoveryClient implements DiscoveryClient, AutoCloseable {
    private final Roster roster;
    private final Map<String, Instances> caches = new ConcurrentHashMap<>();

    RosterDiscoveryClient(Roster roster) {
        this.roster = roster;
    }

    /** An instance for Spring. It is called with TLS if its metadata has {@code secure=true}. */
    static class Found extends DefaultServiceInstance {
        Found(Instance it) {
            super(it.id(), it.app(), it.ip(), it.port(), "true".equals(it.metadata().get("secure")), it.metadata());
        }
    }

    @Override
    public String description() {
        return "Roster";
    }

    @Override
    public List<ServiceInstance> getInstances(String app) {
        return follow(app).list().stream().<ServiceInstance>map(Found::new).toList();
    }

    @Override
    public List<String> getServices() {
        try {
            return roster.apps();
        } catch (RosterException e) {
            throw new UncheckedIOException(e);
        }
    }

    /** Makes no request: a service that has its lists stays healthy while Roster is not. */
    @Override
    public void probe() {
    }

    boolean follows(String app) {
        return caches.containsKey(app);
    }

    Instances follow(String app) {
        // `computeIfAbsent` may take a lock even if the app is there.
        Instances known = caches.get(app);
        return known != null ? known : caches.computeIfAbsent(app, name -> {
            try {
                return roster.follow(name);
            } catch (RosterException e) {
                throw new UncheckedIOException(e);
            }
        });
    }

    @Override
    public void close() {
        try {
            for (Instances cache : caches.values()) {
                cache.close();
            }
        } catch (RosterException e) {
            LogFactory.getLog(getClass()).info("Drains wait a little longer for this process: " + e.getMessage());
        }
    }
}
