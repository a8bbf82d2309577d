package roster.sentinel.dashboard;

import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;

/**
 * A startup check that exits the process if no Roster node is configured, or if the dashboard is missing a class or
 * method that this jar replaces.
 */
public final class DashboardCheck implements ApplicationContextInitializer<ConfigurableApplicationContext> {
    static final List<String> REPLACED_BEANS =
        Arrays.asList("simpleMachineDiscovery", "metricFetcher", "inMemoryMetricsRepository");

    private static final Logger LOG = LoggerFactory.getLogger(DashboardCheck.class);
    private static final String DASHBOARD = "com.alibaba.csp.sentinel.dashboard.";
    private static final String CLIENT = DASHBOARD + "client.SentinelApiClient";
    private static final List<String> CLASSES = Arrays.asList(
        DASHBOARD + "discovery.SimpleMachineDiscovery", DASHBOARD + "metric.MetricFetcher",
        DASHBOARD + "repository.metric.InMemoryMetricsRepository",
        DASHBOARD + "repository.gateway.InMemApiDefinitionStore",
        DASHBOARD + "repository.gateway.InMemGatewayFlowRuleStore",
        DASHBOARD + "repository.rule.InMemParamFlowRuleStore",
        // This class serves as a version check: dashboards before 1.8.4 do not have it, because they use older versions
        // of Spring Boot and the Servlet API.
        "javax.servlet.http.PushBuilder");

    @Override
    public void initialize(ConfigurableApplicationContext context) {
        String rejection = rejection(context);
        if (rejection != null) {
            LOG.error(rejection);
            // Exit instead of throwing, because Sentinel's threads would keep the process running after an exception.
            System.exit(1);
        }
    }

    /** Returns why the dashboard cannot start, and what to do about it; null if it can. */
    static String rejection(ConfigurableApplicationContext context) {
        if (!Binder.get(context.getEnvironment()).bind("roster.nodes", String.class).isBound()) {
            return "No Roster node is configured. Set roster.nodes or ROSTER_NODES, for example to "
                + "host1:7400,host2:7400,host3:7400.";
        }
        List<String> missing = new ArrayList<>();
        for (String name : CLASSES) {
            try {
                Class.forName(name, false, context.getClassLoader());
            } catch (ClassNotFoundException e) {
                missing.add(name);
            }
        }
        Set<String> methods = new HashSet<>(RuleInterceptor.GETTERS.keySet());
        methods.addAll(RuleInterceptor.SETTERS.keySet());
        try {
            for (Method method : Class.forName(CLIENT, false, context.getClassLoader()).getDeclaredMethods()) {
                methods.remove(method.getName());
            }
        } catch (ClassNotFoundException | LinkageError e) {
            missing.add(CLIENT);
        }
        missing.addAll(methods);
        if (missing.isEmpty()) {
            return null;
        }
        String version = context.getEnvironment().getProperty("sentinel.dashboard.version", "of unknown version");
        return "roster-sentinel-dashboard does not work with Sentinel dashboard " + version + ", which is missing "
            + String.join(", ", missing) + ". Start this jar with sentinel-dashboard.jar 1.8.9.";
    }
}
