package roster.spring;

import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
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
import org.springframework.core.NestedExceptionUtils;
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
 * Keeps this process registered as an instance. Reports the readiness state from Spring Boot Actuator as the instance's
 * health. Takes the instance out of service before the web and gRPC servers shut down gracefully, and deregisters it
 * afterwards. The application starts even if no Roster node responds.
 */
final class RosterRegistration implements SmartLifecycle, AutoCloseable {
    private static final Log LOG = LogFactory.getLog(RosterRegistration.class);
    // The actuator's classes differ between Spring Boot versions, and gRPC's between starters, so both are accessed by
    // expression.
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
    private final ShutdownLimit limit;
    private final ScheduledExecutorService reporter;
    /** Calls the application's health indicators, which may hang. */
    private final ExecutorService checker;
    private volatile int grpcPort;
    private volatile Instance instance;
    private volatile boolean isRunning;
    private Registration registration;
    /** The health and detail that were last reported to Roster. */
    private String reported;
    private Future<String> check;
    private String lastProblem;
    private boolean wasReady;

    RosterRegistration(Roster roster, RosterProperties settings, String app, InetUtils host,
                       ApplicationAvailability availability, ApplicationContext context, ShutdownLimit limit) {
        this.roster = roster;
        this.settings = settings;
        this.app = app;
        this.host = host;
        this.availability = availability;
        this.context = context;
        this.limit = limit;
        CustomizableThreadFactory threads = new CustomizableThreadFactory("roster-readiness-");
        threads.setDaemon(true);
        reporter = Executors.newSingleThreadScheduledExecutor(threads);
        checker = Executors.newSingleThreadExecutor(threads);
    }

    @EventListener
    void listening(ApplicationEvent event) {
        if (event.getClass().getSimpleName().equals(GRPC_STARTED) && grpcPort <= 0) {
            grpcPort = PORT.getValue(event, Integer.class); // An in-process server has port -1.
        }
    }

    @EventListener
    void started(ContextRefreshedEvent event) {
        if (event.getApplicationContext() != context) {
            return; // The context of the actuator or of a load balancer.
        }
        RosterProperties.Own own = settings.instance();
        int port = own.port() != null ? own.port()
            : context.getEnvironment().getProperty("local.server.port", Integer.class, grpcPort);
        if (own.port() == null && port <= 0) {
            LOG.info("Not registered in Roster, because no web or gRPC server is listening; for other servers, set roster.instance.port");
            return;
        }
        String ip = own.ip() != null ? own.ip() : host.findFirstNonLoopbackHostInfo().getIpAddress();
        Instance described = Instance.of(app, own.id() != null ? own.id() : ip + ":" + port, ip, port)
            .withVersion(own.version()).withZone(own.zone()).withWeight(own.weight()).withMetadata(own.metadata())
            .withTags(own.tags());
        instance = own.ttl() != null ? described.withTtl(own.ttl()) : described;
        reporter.scheduleWithFixedDelay(this::report, 0, settings.healthInterval().toMillis(), TimeUnit.MILLISECONDS);
    }

    @EventListener
    void changed(AvailabilityChangeEvent<ReadinessState> event) {
        // Spring also refuses traffic when it starts shutting down. Ignore that event, since the drain reports it.
        if (event.getState() == ReadinessState.ACCEPTING_TRAFFIC && instance != null) {
            reporter.execute(this::report);
        }
    }

    /** Drains the instance before Spring's first shutdown phase, because gRPC servers stop in that phase. */
    @EventListener
    @Order(Ordered.HIGHEST_PRECEDENCE)
    void closing(ContextClosedEvent event) {
        if (event.getApplicationContext() == context && isRunning) {
            stop();
        }
    }

    private void report() {
        try {
            lastProblem = problem();
            wasReady |= lastProblem.isEmpty();
            report(lastProblem.isEmpty() ? Health.HEALTHY : wasReady ? Health.UNHEALTHY : Health.STARTING, lastProblem);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        } catch (RosterException | RuntimeException e) {
            LOG.warn("Cannot report to Roster; retrying: " + e.getMessage());
        }
    }

    /**
     * Returns the reason why the application is not ready, or an empty string if it is ready. While an earlier
     * readiness check is still running, no new check is started.
     */
    private String problem() throws InterruptedException {
        if (availability.getReadinessState() != ReadinessState.ACCEPTING_TRAFFIC) {
            return "readiness is OUT_OF_SERVICE";
        }
        if (check == null || check.isDone()) {
            check = checker.submit(this::readiness);
        }
        try {
            String status = check.get(settings.healthTimeout().toMillis(), TimeUnit.MILLISECONDS);
            return status.equals(UP) ? "" : "readiness is " + status;
        } catch (ExecutionException e) {
            // The message may contain a secret, so it goes only to the log.
            Throwable cause = NestedExceptionUtils.getMostSpecificCause(e);
            return logged("a health indicator has thrown " + cause.getClass().getSimpleName(), e.getCause());
        } catch (TimeoutException e) {
            return logged("a health indicator has not responded within " + settings.healthTimeout().toMillis() + " ms", null);
        }
    }

    private String logged(String problem, Throwable cause) {
        if (!problem.equals(lastProblem)) {
            LOG.warn("This instance receives no calls because " + problem + "; check the health group readiness", cause);
        }
        return problem;
    }

    private String readiness() {
        String group = context.containsBean(HEALTH_ENDPOINT)
            ? READINESS.getValue(context.getBean(HEALTH_ENDPOINT), String.class) : null;
        return group == null ? UP : group;
    }

    private synchronized void report(Health health, String detail) throws RosterException {
        if (!isRunning || (health + detail).equals(reported)) {
            return;
        }
        reported = null; // The call may take effect even if it fails.
        if (registration == null) {
            registration = roster.register(instance.withHealth(health, detail));
        } else {
            registration.setHealth(health, detail);
        }
        reported = health + detail;
    }

    @Override
    public void start() {
        isRunning = true;
    }

    @Override
    public void stop() {
        isRunning = false;
        limit.drain(this::drain);
    }

    private synchronized void drain() throws RosterException {
        reported = null;
        Drain drain = registration == null ? null : registration.drain(settings.drainWait());
        if (drain != null && !drain.isComplete() && !settings.drainWait().isZero()) {
            LOG.warn("Stopping, although the drain is " + drain);
        }
    }

    @Override
    public boolean isRunning() {
        return isRunning;
    }

    @Override
    public void close() {
        reporter.shutdownNow();
        checker.shutdownNow();
        limit.run("deregistering", this::deregister);
    }

    private synchronized void deregister() throws RosterException {
        if (registration != null) {
            registration.close();
        }
    }
}
