package roster.sentinel;

import com.alibaba.csp.sentinel.cluster.ClusterStateManager;
import com.alibaba.csp.sentinel.cluster.client.config.ClusterClientAssignConfig;
import com.alibaba.csp.sentinel.cluster.client.config.ClusterClientConfig;
import com.alibaba.csp.sentinel.cluster.client.config.ClusterClientConfigManager;
import com.alibaba.csp.sentinel.cluster.flow.rule.ClusterFlowRuleManager;
import com.alibaba.csp.sentinel.cluster.flow.rule.ClusterParamFlowRuleManager;
import com.alibaba.csp.sentinel.cluster.server.config.ClusterServerConfigManager;
import com.alibaba.csp.sentinel.cluster.server.config.ServerTransportConfig;
import com.alibaba.csp.sentinel.log.RecordLog;
import com.alibaba.csp.sentinel.property.DynamicSentinelProperty;
import com.alibaba.csp.sentinel.property.SentinelProperty;
import com.alibaba.csp.sentinel.slots.block.flow.FlowRule;
import com.alibaba.csp.sentinel.slots.block.flow.param.ParamFlowRule;
import com.alibaba.csp.sentinel.transport.config.TransportConfig;
import com.alibaba.csp.sentinel.util.AppNameUtil;
import com.alibaba.fastjson.JSON;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.time.Duration;
import java.util.List;
import roster.client.Lock;
import roster.client.Roster;

/**
 * Elects one of an app's processes as the token server for Sentinel's cluster flow control, and supplies the token
 * server with the app's rules.
 *
 * <p>The elected process publishes its address only after its port is open, because a client that connects too early
 * backs off for 4 s. Each process keeps its current role (token server or token client) as long as no address is
 * published or Roster is unreachable.
 */
final class TokenServerElection {
    /**
     * Minimum interval between role changes (from token server to token client, or back). Sentinel enforces this
     * interval by sleeping, which blocks all calls.
     */
    private static final long ROLE_CHANGES_APART_MS = 5_000;
    private static final long PORT_OPENS_WITHIN_MS = 5_000;
    private static final long RETRY_MS = 1_000;

    private final String app = AppNameUtil.getAppName();
    private final String nodes = Settings.get(TransportConfig.CONSOLE_SERVER, "");
    private final Roster roster = new Roster(Settings.nodes(nodes), app);
    /**
     * The election's name. Defaults to the app's name, so that a process only needs the Roster permission
     * {@code join APP} to become a candidate.
     */
    private final String election = setting("election", app);
    private final int port = Integer.parseInt(setting("port", "18730"));
    private final Duration ttl = Duration.ofMillis(Long.parseLong(setting("ttl-ms", "5000")));
    private final String address = TransportConfig.getHeartbeatClientIp() + ":" + port;
    private volatile Lock candidacy;
    private volatile boolean isStopping;

    private static String setting(String name, String otherwise) {
        return Settings.get(Settings.TOKEN_SERVER + "." + name, otherwise);
    }

    /** Runs the election until the process exits. */
    void run() throws InterruptedException {
        SentinelProperty<List<FlowRule>> flow = rules(RuleKind.FLOW, FlowRule.class);
        SentinelProperty<List<ParamFlowRule>> paramFlow = rules(RuleKind.PARAM_FLOW, ParamFlowRule.class);
        // The token server has its own rules for each namespace. A client's namespace is the name of its app.
        ClusterFlowRuleManager.setPropertySupplier(name -> name.equals(app) ? flow : new DynamicSentinelProperty<>());
        ClusterParamFlowRuleManager.setPropertySupplier(name -> name.equals(app) ? paramFlow : new DynamicSentinelProperty<>());
        ClusterServerConfigManager.loadGlobalTransportConfig(new ServerTransportConfig().setPort(port));
        int timeoutMs = Integer.parseInt(setting("timeout-ms", String.valueOf(ClusterClientConfigManager.getRequestTimeout())));
        ClusterClientConfigManager.applyNewConfig(new ClusterClientConfig().setRequestTimeout(timeoutMs));

        Runtime.getRuntime().addShutdownHook(new Thread(this::resign));
        roster.watchLeader(election, leader -> leader.ifPresent(this::connectTo));
        while (!isStopping) {
            try (Lock own = roster.candidacy(election, "", ttl)) {
                candidacy = own;
                if (!isStopping && own.acquire(Duration.ofDays(1))) {
                    serve();
                    own.publish(address);
                    RecordLog.info("[Roster] This process is the token server of {}, at {}", app, address);
                    own.awaitLost();
                }
            } catch (IOException e) {
                RecordLog.warn("[Roster] Cannot campaign for token server; will retry: {}", e.getMessage());
                Thread.sleep(RETRY_MS);
            }
        }
    }

    private <T> SentinelProperty<List<T>> rules(RuleKind kind, Class<T> type) {
        return new RosterDataSource<List<T>>(nodes, app, kind.document, text -> JSON.parseArray(text, type)).getProperty();
    }

    private synchronized void serve() throws IOException, InterruptedException {
        if (!ClusterStateManager.isServer()) {
            Thread.sleep(Math.max(ClusterStateManager.getLastModified() + ROLE_CHANGES_APART_MS - System.currentTimeMillis(), 0));
            // Check the port first, because Sentinel does not report that it is in use.
            try (ServerSocket free = new ServerSocket(port)) {
                free.getLocalPort();
            } catch (IOException e) {
                throw new IOException(
                    "port " + port + " is in use; set " + Settings.TOKEN_SERVER + ".port to a free port", e);
            }
            ClusterStateManager.applyState(ClusterStateManager.CLUSTER_SERVER);
        }
        for (long waited = 0; ; waited += 20) {
            try {
                new Socket(InetAddress.getLoopbackAddress(), port).close();
                return;
            } catch (IOException e) {
                if (waited >= PORT_OPENS_WITHIN_MS) {
                    throw new IOException("the token server did not open port " + port, e);
                }
            }
            Thread.sleep(20);
        }
    }

    private synchronized void connectTo(String leader) {
        int colon = leader.lastIndexOf(':');
        Lock own = candidacy;
        // An update about an earlier leader may arrive after this process has won.
        if (colon < 0 || !leader.substring(colon + 1).matches("\\d{1,5}") || leader.equals(address) || own != null && own.isHeld()) {
            return;
        }
        int port = Integer.parseInt(leader.substring(colon + 1));
        ClusterClientConfigManager.applyNewAssignConfig(new ClusterClientAssignConfig(leader.substring(0, colon), port));
        ClusterStateManager.applyState(ClusterStateManager.CLUSTER_CLIENT);
    }

    private void resign() {
        isStopping = true;
        try {
            if (candidacy != null) {
                candidacy.close();
            }
        } catch (IOException e) {
            RecordLog.warn("[Roster] Cannot resign; no new token server is elected until the TTL expires: {}",
                e.getMessage());
        }
    }
}
