package roster.spring;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;

/**
 * The {@code roster.*} configuration properties. Spring also reads them from environment variables such as
 * {@code ROSTER_ENDPOINT}.
 *
 * @param endpoint       the nodes, separated by commas
 * @param shuffleEndpoints false to keep the order of the nodes, for example to prefer a nearby one
 * @param drainWait      at shutdown, how long to wait for clients to stop using this instance before the graceful
 *                       shutdown begins; 0 to skip the wait
 * @param healthInterval the interval between readiness checks, which use Spring Boot Actuator
 * @param healthTimeout  the time after which a readiness check counts as failed
 */
@ConfigurationProperties("roster")
public record RosterProperties(
    @DefaultValue("127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403") String endpoint,
    @DefaultValue("true") boolean shuffleEndpoints,
    String tokenFile,
    String caFile,
    @DefaultValue("7s") Duration drainWait,
    @DefaultValue("2s") Duration healthInterval,
    @DefaultValue("5s") Duration healthTimeout,
    @DefaultValue Own instance) {

    /**
     * The settings with which this process registers itself as an instance.
     *
     * @param id   by default {@code ip:port}
     * @param ip   by default the host's first non-loopback address
     * @param port by default the web server's port, or the gRPC server's if there is no web server
     * @param ttl  by default the app's TTL
     */
    public record Own(
        String id,
        String ip,
        Integer port,
        @DefaultValue("") String version,
        @DefaultValue("") String zone,
        @DefaultValue("1") int weight,
        @DefaultValue Map<String, String> metadata,
        @DefaultValue List<String> tags,
        Duration ttl) {
    }
}
