package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.util.HostNameUtil;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.support.BeanDefinitionRegistry;
import org.springframework.beans.factory.support.BeanDefinitionRegistryPostProcessor;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.web.context.WebServerInitializedEvent;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.ApplicationListener;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import roster.client.Nodes;

/** Replaces the dashboard's in-memory components with implementations that are backed by Roster. */
@Configuration
@EnableConfigurationProperties(RosterProperties.class)
public class RosterAutoConfiguration implements ApplicationListener<WebServerInitializedEvent> {
    private static final String UNHEALTHY_MS = "sentinel.dashboard.unhealthyMachineMillis";

    private final Nodes nodes;
    private final RosterProperties settings;
    private final MachineClient client = new MachineClient();
    private final Machines machines;
    private final Rules rules;
    private final Adoption adoption;
    private final Metrics metrics;
    private final PeerDashboards others = new PeerDashboards(() -> this.worker, this::metrics, () -> this.poller);
    private volatile Worker worker;
    private volatile Poller poller;

    RosterAutoConfiguration(RosterProperties settings) {
        this.settings = settings;
        this.nodes = new Nodes(settings.getNodes(), settings.getTokenFile(), settings.getCaFile(),
            settings.isShuffleEndpoints());
        this.machines = new Machines(nodes, this::wake);
        this.rules = new Rules(nodes, client, this::wake);
        this.adoption = new Adoption(client, machines, rules, settings.isAdoptRules());
        this.metrics = new Metrics(others::metrics);
        // By default, the dashboard marks a machine as unhealthy after 60 s of silence, which is also Roster's default
        // --sentinel-ttl. Use 30 s, so that a silent machine shows as unhealthy before it is evicted.
        if (System.getProperty(UNHEALTHY_MS) == null) {
            System.setProperty(UNHEALTHY_MS, "30000");
        }
    }

    /** Removes the dashboard's own beans that this jar replaces. */
    @Bean
    static BeanDefinitionRegistryPostProcessor rosterReplacements() {
        return new BeanDefinitionRegistryPostProcessor() {
            @Override
            public void postProcessBeanDefinitionRegistry(BeanDefinitionRegistry registry) {
                for (String bean : DashboardCheck.REPLACED_BEANS) {
                    registry.removeBeanDefinition(bean);
                }
            }

            @Override
            public void postProcessBeanFactory(ConfigurableListableBeanFactory factory) {
            }
        };
    }

    @Bean
    static RuleInterceptor rosterRuleInterceptor(ObjectProvider<Rules> rules, ObjectProvider<Machines> machines,
                                                 ObjectProvider<Adoption> adoption) {
        return new RuleInterceptor(rules::getObject, machines::getObject, adoption::getObject);
    }

    @Bean
    Machines rosterMachines() {
        return machines;
    }

    @Bean
    Rules rosterRules() {
        return rules;
    }

    @Bean
    Adoption rosterAdoption() {
        return adoption;
    }

    @Bean
    Metrics rosterMetrics() {
        return metrics;
    }

    @Bean
    HistoryController rosterHistoryController() {
        return new HistoryController(rules, adoption);
    }

    @Bean
    VariantController rosterVariantController() {
        return new VariantController(rules, adoption);
    }

    @Bean
    Messages rosterMessages() {
        return new Messages(machines);
    }

    @Bean
    Pages rosterPages() {
        return new Pages(machines);
    }

    /**
     * Registers the servlet filter that handles requests from other dashboard instances. Those instances do not log in,
     * so this filter must run before the login filter, whose order is 0.
     */
    @Bean
    FilterRegistrationBean<PeerDashboards> rosterOthers() {
        FilterRegistrationBean<PeerDashboards> registration = new FilterRegistrationBean<>(others);
        registration.setOrder(-1);
        return registration;
    }

    /**
     * Registers this dashboard in Roster as a worker, and starts polling its machines. This waits until the web server
     * is up, because the registration must include the server's port.
     */
    @Override
    public void onApplicationEvent(WebServerInitializedEvent event) {
        String address = settings.getAddress() == null ? HostNameUtil.getIp() : settings.getAddress();
        String path = event.getApplicationContext().getEnvironment().getProperty("server.servlet.context-path", "");
        worker = new Worker(nodes, settings, address, event.getWebServer().getPort(), path.replaceAll("/+$", ""));
        poller = new Poller(nodes, client, worker, machines, rules, metrics, others, adoption);
    }

    private Metrics metrics() {
        return metrics;
    }

    private void wake() {
        Poller current = poller;
        if (current != null) {
            current.wake();
        }
    }
}
