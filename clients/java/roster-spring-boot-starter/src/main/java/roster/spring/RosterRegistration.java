package roster.spring;

import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.boot.availability.ApplicationAvailability;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.ReadinessState;
import org.springframework.cloud.commons.util.InetUtils;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ApplicationEvent;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.context.event.ContextRefreshedEvent;
import org.springframework.context.event.EventListener;
import org.springframework.core.Ordered;
import org.springframework.core.annotation.Order;
import org.springframework.expression.Expression;
import org.springframework.expression.spel.standard.SpelExpressionParser;
import org.springframework.scheduling.concurrent.CustomizableThreadFactory;
import roster.client.Drain;
import roster.client.Health;
import roster.client.Instance;
import roster.client.Registration;
import roster.client.Roster;
import roster.client.RosterException;

/**
 * Keeps this process registered with the readiness of its actuator, drains it before the graceful shutdown of its
 * servers, and deregisters it afterwards. The application starts even while no node answers.
 */
final class RosterRegistration implements SmartLifecycle, AutoCloseable {
    private static final Log LOG = LogFactory.getLog(RosterRegistration.class);
    // The classes of the actuator differ between the versions of Spring Boot, and those of gRPC between its starters.
    private static final Expression READINESS = new SpelExpressionParser().parseRaw("healthForPath('readiness')?.status?.code");
    private static final Expression PORT = new SpelExpressionParser().parseRaw("port");
    private static final String HEALTH_ENDPOINT = "healthEndpoint";
    private static final String GRPC_STARTED = "GrpcServerStartedEvent";
    private static final String UP = "UP";

    private final Roster roster;
    private final RosterProperties settings;
    private final String app;
    private final InetUtils host;
    private final ApplicationAvailability availability;
    private final ApplicationContext context;
    private final ScheduledExecutorService reporter;
    private volatile int grpcPort;
    private volatile Instance instance;
    private volatile boolean isRunning;
    private Registration registration;
    private Health reported;
    private boolean wasReady;

    RosterRegistration(Roster roster, RosterProperties settings, String app, InetUtils host,
                       ApplicationAvailability availability, ApplicationContext context) {
        this.roster = roster;
        this.settings = settings;
        this.app = app;
        this.host = host;
        this.availability = availability;
        this.context = context;
        CustomizableThreadFactory threads = new CustomizableThreadFactory("roster-readiness-");
        threads.setDaemon(true);
        reporter = Executors.newSingleThreadScheduledExecutor(threads);
    }

    @EventListener
    void listening(ApplicationEvent event) {
        if (event.getClass().getSimpleName().equals(GRPC_STARTED) && grpcPort <= 0) {
            grpcPort = PORT.getValue(event, Integer.class); // A server within the process has -1.
        }
    }

    @EventListener
    void started(ContextRefreshedEvent event) {
        if (event.getApplicationContext() != context) {
            return; // That of the actuator, or of a load balancer.
        }
        RosterProperties.Own own = settings.instance();
        int port = own.port() != null ? own.port()
            : context.getEnvironment().getProperty("local.server.port", Integer.class, grpcPort);
        if (own.port() == null && port <= 0) {
            LOG.info("Not registered in Roster, since no web or gRPC server listens; for another one, set roster.instance.port");
            return;
        }
        String ip = own.ip() != null ? own.ip() : host.findFirstNonLoopbackHostInfo().getIpAddress();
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

    /** Drains before any phase of the shutdown, since gRPC's servers stop in the very first. */
    @EventListener
    @Order(Ordered.HIGHEST_PRECEDENCE)
    void closing(ContextClosedEvent event) {
        if (event.getApplicationContext() == context && isRunning) {
            stop();
        }
    }

    private void report() {
        try {
            String status = readiness();
            wasReady |= status.equals(UP);
            Health health = status.equals(UP) ? Health.HEALTHY : wasReady ? Health.UNHEALTHY : Health.STARTING;
            report(health, health == Health.HEALTHY ? "" : "readiness is " + status);
        } catch (RosterException | RuntimeException e) {
            LOG.warn("Cannot report to Roster; trying on: " + e.getMessage());
        }
    }

    private String readiness() {
        if (availability.getReadinessState() != ReadinessState.ACCEPTING_TRAFFIC) {
            return "OUT_OF_SERVICE";
        }
        String group = context.containsBean(HEALTH_ENDPOINT)
            ? READINESS.getValue(context.getBean(HEALTH_ENDPOINT), String.class) : null;
        return group == null ? UP : group;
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

    @Override
    public synchronized void close() throws RosterException {
        reporter.shutdownNow();
        if (registration != null) {
            registration.close();
        }
    }
}
