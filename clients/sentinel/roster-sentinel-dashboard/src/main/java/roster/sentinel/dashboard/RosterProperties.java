package roster.sentinel.dashboard;

import java.time.Duration;
import org.springframework.boot.context.properties.ConfigurationProperties;
import roster.client.Nodes;

/** Settings of the dashboard's connection to Roster. */
@ConfigurationProperties("roster")
public class RosterProperties {
    /** Nodes of the Roster cluster, separated by commas, such as https://host1:7400,https://host2:7400. */
    private String nodes;

    /** If false, the order of the nodes is kept, for example to prefer a nearby one. */
    private boolean shuffleEndpoints = true;

    /** File with this dashboard's token. It is read again when a node rejects the token. */
    private String tokenFile;

    /**
     * PEM file with the CAs that issue the nodes' certificates. Defaults to the JVM's trust store. The file is read
     * again when a TLS handshake fails.
     */
    private String caFile;

    /**
     * Name of the Roster app that the dashboards register in. The shard set that divides the work among the dashboards
     * has the same name. All dashboards in a cluster must use the same value.
     */
    private String group = "sentinel-dashboard-workers";

    /** IP address or host name at which the other dashboards reach this one. By default this host's address. */
    private String address;

    /** Time without heartbeats after which the other dashboards take over this one's machines. */
    private Duration ttl = Duration.ofSeconds(10);

    /** If true, rules that exist only on machines are saved in Roster, and never replaced unasked. For migrations. */
    private boolean adoptRules;

    public String getNodes() {
        return nodes;
    }

    public void setNodes(String nodes) {
        this.nodes = nodes;
    }

    public boolean isShuffleEndpoints() {
        return shuffleEndpoints;
    }

    public void setShuffleEndpoints(boolean shuffleEndpoints) {
        this.shuffleEndpoints = shuffleEndpoints;
    }

    public String getTokenFile() {
        return tokenFile;
    }

    public void setTokenFile(String tokenFile) {
        this.tokenFile = tokenFile;
    }

    public String getCaFile() {
        return caFile;
    }

    public void setCaFile(String caFile) {
        this.caFile = caFile;
    }

    public String getGroup() {
        return group;
    }

    public void setGroup(String group) {
        this.group = group;
    }

    public String getAddress() {
        return address;
    }

    public void setAddress(String address) {
        this.address = address;
    }

    public Duration getTtl() {
        return ttl;
    }

    public void setTtl(Duration ttl) {
        this.ttl = ttl;
    }

    public boolean isAdoptRules() {
        return adoptRules;
    }

    public void setAdoptRules(boolean adoptRules) {
        this.adoptRules = adoptRules;
    }
}
