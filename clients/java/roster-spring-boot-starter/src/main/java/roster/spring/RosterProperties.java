package roster.spring;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;

/**
 * The settings {@code roster.*}. Spring also reads them from {@code ROSTER_ENDPOINT} and so on.
 *
 * @param endpoint       the nodes, separated by commas
 * @param drainWait      the longest wait for the app's subscribers before the graceful shutdown; 0 for none
 * @param healthInterval the time between two looks at the actuator's readiness
 * @param healthTimeout  the time after which a look without a response counts as failed
 */
@ConfigurationProperties("roster")
public record RosterProperties(
    @DefaultValue("127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403") String endpoint,
    String tokenFile,
    String caFile,
    @DefaultValue("7s") Duration drainWait,
    @DefaultValue("2s") Duration healthInterval,
    @DefaultValue("5s") Duration healthTimeout,
    @DefaultValue Own instance) {

    /**
     * The instance of this process.
     *
     * @param id   by default {@code ip:port}
     * @param ip   by default the first address of the host that is not one of loopback
     * @param port by default that of the web server, or without one that of the gRPC server
     * @param ttl  by default that of the app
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
