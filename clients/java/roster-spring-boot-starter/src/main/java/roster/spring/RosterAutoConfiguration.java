package roster.spring;

import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.availability.ApplicationAvailability;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.cloud.client.CommonsClientAutoConfiguration;
import org.springframework.cloud.client.ConditionalOnDiscoveryEnabled;
import org.springframework.cloud.client.ConditionalOnReactiveDiscoveryEnabled;
import org.springframework.cloud.commons.util.InetUtils;
import org.springframework.cloud.loadbalancer.annotation.LoadBalancerClients;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.env.Environment;
import roster.client.Nodes;
import roster.client.Roster;

/**
 * Registers the application with Roster, as an instance of the app named by {@code spring.application.name}, and
 * enables discovery of other apps.
 */
@AutoConfiguration(before = CommonsClientAutoConfiguration.class)
@ConditionalOnDiscoveryEnabled
@ConditionalOnProperty(name = "roster.enabled", matchIfMissing = true)
@EnableConfigurationProperties(RosterProperties.class)
@LoadBalancerClients(defaultConfiguration = RosterLoadBalancer.Configuration.class)
public class RosterAutoConfiguration {
    private static final String APP = "spring.application.name";

    @Bean
    @ConditionalOnMissingBean
    Roster roster(RosterProperties settings, Environment environment) {
        Nodes nodes = new Nodes(settings.endpoint(), settings.tokenFile(), settings.caFile(), settings.shuffleEndpoints());
        return new Roster(nodes, environment.getProperty(APP), settings.instance().zone());
    }

    @Bean
    ShutdownLimit rosterShutdownLimit(RosterProperties settings) {
        return new ShutdownLimit(settings.drainWait());
    }

    @Bean
    RosterDiscoveryClient rosterDiscoveryClient(Roster roster, ApplicationContext context, ShutdownLimit limit) {
        return new RosterDiscoveryClient(roster, context, limit);
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnReactiveDiscoveryEnabled
    static class Reactive {
        @Bean
        RosterReactiveDiscoveryClient rosterReactiveDiscoveryClient(RosterDiscoveryClient discovery) {
            return new RosterReactiveDiscoveryClient(discovery);
        }
    }

    @Bean
    @ConditionalOnProperty(name = "roster.register", matchIfMissing = true)
    RosterRegistration rosterRegistration(Roster roster, RosterProperties settings, ApplicationContext context, InetUtils host,
                                          ApplicationAvailability availability, ShutdownLimit limit) {
        String app = context.getEnvironment().getProperty(APP);
        if (app == null) {
            throw new IllegalStateException("set " + APP + " to the name of the app in Roster, or roster.register=false");
        }
        return new RosterRegistration(roster, settings, app, host, availability, context, limit);
    }
}
