package roster.spring;

import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.availability.ApplicationAvailability;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.ReadinessState;
import org.springframework.boot.health.actuate.endpoint.HealthDescriptor;
import org.springframework.boot.health.actuate.endpoint.HealthEndpoint;
import org.springframework.boot.health.contributor.Status;
import org.springframework.boot.web.server.context.WebServerApplicationContext;
import org.springframework.boot.web.server.context.WebServerInitializedEvent;
import org.springframework.cloud.commons.util.InetUtils;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.event.EventListener;
import org.springframework.scheduling.concurrent.CustomizableThreadFactory;
import roster.client.Drain;
import roster.client.Health;
import roster.client.Instance;
import roster.client.Registration;
import roster.client.Roster;
import roster.client.RosterException;

/**
 * Keeps this process registered with the readiness of its actuator, drains it before the graceful shutdown of its web
 * server, and deregisters it afterwards. The application starts even while no node answers.
 */
final class RosterRegistration implements SmartLifecycle, AutoCloseable {
    private static final Log LOG = LogFactory.getLog(RosterRegistration.class);

    private final Roster roster;
    private final RosterProperties settings;
    private final String app;
    private final InetUtils host;
    private final ApplicationAvailability availability;
    private final ObjectProvider<HealthEndpoint> endpoint;
    private final ScheduledExecutorService reporter;
    private volatile Instance instance;
    private volatile boolean isRunning;
    private Registration registration;
    private Health reported;
    private boolean wasReady;

    RosterRegistration(Roster roster, RosterProperties settings, String app, InetUtils host,
                       ApplicationAvailability availability, ObjectProvider<HealthEndpoint> endpoint) {
        this.roster = roster;
        this.settings = settings;
        this.app = app;
        this.host = host;
        this.availability = availability;
        this.endpoint = endpoint;
        CustomizableThreadFactory threads = new CustomizableThreadFactory("roster-readiness-");
        threads.setDaemon(true);
        reporter = Executors.newSingleThreadScheduledExecutor(threads);
    }

    @EventListener
    void listening(WebServerInitializedEvent event) {
        if (event.getApplicationContext().getServerNamespace() != null) {
            return; // The port of the actuator.
        }
        RosterProperties.Own own = settings.instance();
        String ip = own.ip() != null ? own.ip() : host.findFirstNonLoopbackHostInfo().getIpAddress();
        int port = own.port() != null ? own.port() : event.getWebServer().getPort();
        Instance described = Instance.of(app, own.id() != null ? own.id() : ip + ":" + port, ip, port)
            .withVersion(own.version()).withZone(own.zone()).withWeight(own.weight()).withMetadata(own.metadata());
        instance = own.ttl() != null ? described.withTtl(own.ttl()) : described;
        reporter.scheduleWithFixedDelay(this::report, 0, settings.healthInterval().toMillis(), TimeUnit.MILLISECONDS);
    }

    @EventListener
    void changed(AvailabilityChangeEvent<ReadinessState> event) {
        // Spring also refuses traffic when it begins to shut down, which the drain says better.
        if (event.getState() == ReadinessState.ACCEPTING_TRAFFIC && instance != null) {
            reporter.execute(this::report);
        }
    }

    private void report() {
        try {
            Status status = readiness();
            wasReady |= status.equals(Status.UP);
            Health health = status.equals(Status.UP) ? Health.HEALTHY : wasReady ? Health.UNHEALTHY : Health.STARTING;
            report(health, health == Health.HEALTHY ? "" : "readiness is " + status.getCode());
        } catch (RosterException | RuntimeException e) {
            LOG.warn("Cannot report to Roster; trying on: " + e.getMessage());
        }
    }

    private Status readiness() {
        if (availability.getReadinessState() != ReadinessState.ACCEPTING_TRAFFIC) {
            return Status.OUT_OF_SERVICE;
        }
        HealthEndpoint health = endpoint.getIfAvailable();
        HealthDescriptor group = health == null ? null : health.healthForPath("readiness");
        return group == null ? Status.UP : group.getStatus();
    }

    private synchronized void report(Health health, String detail) throws RosterException {
        if (!isRunning || health == reported) {
            return;
        }
        reported = null; // A failure may have taken effect.
        if (registration == null) {
            registration = roster.register(instance.withHealth(health, detail));
        } else {
            registration.setHealth(health, detail);
        }
        reported = health;
    }

    @Override
    public void start() {
        isRunning = true;
    }

    @Override
    public synchronized void stop() {
        isRunning = false;
        reported = null;
        try {
            Drain drain = registration == null ? null : registration.drain(settings.drainWait());
            if (drain != null && !drain.isComplete() && !settings.drainWait().isZero()) {
                LOG.warn("Stopping, although the drain is " + drain);
            }
        } catch (RosterException e) {
            LOG.warn("Stopping without a drain: " + e.getMessage());
        }
    }

    @Override
    public boolean isRunning() {
        return isRunning;
    }

    /** A higher phase stops earlier. */
    @Override
    public int getPhase() {
        return WebServerApplicationContext.GRACEFUL_SHUTDOWN_PHASE + 1;
    }

    @Override
    public synchronized void close() throws RosterException {
        reporter.shutdownNow();
        if (registration != null) {
            registration.close();
        }
    }
}
