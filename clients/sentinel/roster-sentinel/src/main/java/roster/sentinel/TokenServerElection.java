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
 * Makes the services of an app elect the token server of Sentinel's cluster flow control, and gives it the app's rules.
 * A leader publishes its address only once its port is open: a client that dials too early pauses for 4 s. Without such
 * a leader, and while no node answers, the roles stay as they are.
 */
final class TokenServerElection {
    /** Sentinel keeps two changes of the role this far apart, by a sleep in which it blocks all calls. */
    private static final long ROLE_CHANGES_APART_MS = 5_000;
    private static final long PORT_OPENS_WITHIN_MS = 5_000;
    private static final long RETRY_MS = 1_000;

    private final String app = AppNameUtil.getAppName();
    private final String nodes = Settings.get(TransportConfig.CONSOLE_SERVER, "");
    private final Roster roster = new Roster(Settings.nodes(nodes), app);
    /** The grant {@code join APP} permits the election with the app's name. */
    private final String election = setting("election", app);
    private final int port = Integer.parseInt(setting("port", "18730"));
    private final Duration ttl = Duration.ofMillis(Long.parseLong(setting("ttl-ms", "5000")));
    private final String address = TransportConfig.getHeartbeatClientIp() + ":" + port;
    private volatile Lock candidacy;
    private volatile boolean isStopping;

    private static String setting(String name, String otherwise) {
        return Settings.get(Settings.TOKEN_SERVER + "." + name, otherwise);
    }

    /** Runs until the process ends. */
    void run() throws InterruptedException {
        SentinelProperty<List<FlowRule>> flow = rules(RuleKind.FLOW, FlowRule.class);
        SentinelProperty<List<ParamFlowRule>> paramFlow = rules(RuleKind.PARAM_FLOW, ParamFlowRule.class);
        // A server has rules of its own, by namespace. That of a client is the name of its app.
        ClusterFlowRuleManager.setPropertySupplier(name -> name.equals(app) ? flow : new DynamicSentinelProperty<>());
        ClusterParamFlowRuleManager.setPropertySupplier(name -> name.equals(app) ? paramFlow : new DynamicSentinelProperty<>());
        ClusterServerConfigManager.loadGlobalTransportConfig(new ServerTransportConfig().setPort(port));
        int timeoutMs = Integer.parseInt(setting("timeout-ms", String.valueOf(ClusterClientConfigManager.getRequestTimeout())));
        ClusterClientConfigManager.applyNewConfig(new ClusterClientConfig().setRequestTimeout(timeoutMs));

        Runtime.getRuntime().addShutdownHook(new Thread(this::resign));
        roster.followLeader(election, leader -> leader.ifPresent(this::follow));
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
                RecordLog.warn("[Roster] Cannot stand for token server; trying on: {}", e.getMessage());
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
            // Sentinel would not report a port that is taken.
            try (ServerSocket free = new ServerSocket(port)) {
                free.getLocalPort();
            } catch (IOException e) {
                throw new IOException("port " + port + " is taken; set " + Settings.TOKEN_SERVER + ".port to another", e);
            }
            ClusterStateManager.applyState(ClusterStateManager.CLUSTER_SERVER);
        }
        for (long waited = 0; ; waited += 20) {
            try {
                new Socket(InetAddress.getLoopbackAddress(), port).close();
                return;
            } catch (IOException e) {
                if (waited >= PORT_OPENS_WITHIN_MS) {
                    throw new IOException("the token server does not open port " + port, e);
                }
            }
            Thread.sleep(20);
        }
    }

    private synchronized void follow(String leader) {
        int colon = leader.lastIndexOf(':');
        Lock own = candidacy;
        // News of an earlier leader may arrive after this process has won.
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
            RecordLog.warn("[Roster] The next token server is elected only after the TTL: {}", e.getMessage());
        }
    }
}
