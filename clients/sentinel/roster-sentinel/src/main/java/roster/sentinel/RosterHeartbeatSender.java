package roster.sentinel;

import com.alibaba.csp.sentinel.Constants;
import com.alibaba.csp.sentinel.config.SentinelConfig;
import com.alibaba.csp.sentinel.log.RecordLog;
import com.alibaba.csp.sentinel.spi.Spi;
import com.alibaba.csp.sentinel.transport.HeartbeatSender;
import com.alibaba.csp.sentinel.transport.config.TransportConfig;
import com.alibaba.csp.sentinel.util.AppNameUtil;
import com.alibaba.csp.sentinel.util.HostNameUtil;
import com.alibaba.csp.sentinel.util.PidUtil;
import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONException;
import com.alibaba.fastjson.JSONObject;
import java.io.IOException;
import java.lang.management.ManagementFactory;
import roster.client.Nodes;

/**
 * Sends the heartbeats of this process. If a node fails, the heartbeat is immediately retried on the next node. On
 * shutdown, the process deregisters instead of waiting for its TTL to expire.
 *
 * <p>Sentinel discovers this class through its SPI, and prefers it to the transport module's own sender.
 */
@Spi(order = Spi.ORDER_HIGHEST)
public final class RosterHeartbeatSender implements HeartbeatSender {
    private static final long INTERVAL_MS = 10_000;
    private static final int TIMEOUT_MS = 3_000;

    private final Nodes nodes = Settings.nodes();
    private boolean registered;
    private boolean closed;

    public RosterHeartbeatSender() {
        if (nodes == null) {
            RecordLog.warn("[Roster] Not sending heartbeats: set {} to the nodes, such as host1:7400,host2:7400",
                TransportConfig.CONSOLE_SERVER);
        } else {
            Runtime.getRuntime().addShutdownHook(new Thread(this::deregister, "roster-deregister"));
        }
    }

    @Override
    public long intervalMs() {
        return INTERVAL_MS;
    }

    /**
     * Sends one heartbeat. Returns false if no node accepted it, or if Sentinel has not yet opened the port on which
     * this process takes commands from the dashboard.
     */
    @Override
    public synchronized boolean sendHeartbeat() {
        if (nodes == null || closed || TransportConfig.getRuntimePort() <= 0) {
            return false;
        }
        try {
            Nodes.Response response = nodes.send("POST", TransportConfig.getHeartbeatApiPath(), TIMEOUT_MS,
                "application/x-www-form-urlencoded; charset=UTF-8", form());
            String rejection = rejection(response);
            if (rejection != null) {
                RecordLog.warn("[Roster] Heartbeat rejected, so no dashboard lists this machine: {}", rejection);
                return false;
            }
            registered = true;
            return true;
        } catch (IOException e) {
            RecordLog.warn("[Roster] Heartbeat failed; will retry after the heartbeat interval: {}", e.getMessage());
            return false;
        }
    }

    private static String form() {
        return "app=" + Nodes.encode(AppNameUtil.getAppName())
            + "&app_type=" + SentinelConfig.getAppType()
            + "&hostname=" + Nodes.encode(HostNameUtil.getHostName())
            + "&ip=" + Nodes.encode(TransportConfig.getHeartbeatClientIp())
            + "&port=" + TransportConfig.getRuntimePort()
            + "&v=" + Nodes.encode(Constants.SENTINEL_VERSION)
            + "&version=" + System.currentTimeMillis()
            + "&pid=" + PidUtil.getPid()
            + "&start_time=" + ManagementFactory.getRuntimeMXBean().getStartTime();
    }

    /**
     * Returns the reason why a heartbeat was rejected, or null if it was accepted. The status alone is not enough:
     * Sentinel's protocol reports a rejection as HTTP 200 with {@code "success": false} in the body.
     */
    static String rejection(Nodes.Response response) {
        try {
            JSONObject body = JSON.parseObject(response.body);
            if (response.status == 200 && (body == null || !Boolean.FALSE.equals(body.getBoolean("success")))) {
                return null;
            }
        } catch (JSONException | ClassCastException e) {
            if (response.status == 200) {
                return null;
            }
        }
        return response.toString();
    }

    synchronized void deregister() {
        closed = true;
        if (!registered) {
            return;
        }
        String id = Nodes.address(TransportConfig.getHeartbeatClientIp(), TransportConfig.getRuntimePort());
        String path = "/v1/apps/" + Nodes.encode(AppNameUtil.getAppName()) + "/instances/" + Nodes.encode(id);
        try {
            Nodes.Response machine = nodes.send("GET", path, TIMEOUT_MS);
            JSONObject record = machine.status == 200 ? JSON.parseObject(machine.body) : null;
            if (record != null && isOwn(record)) {
                nodes.send("DELETE", path + "?incarnation=" + record.getLong("incarnation"), TIMEOUT_MS);
            }
        } catch (IOException | RuntimeException e) {
            RecordLog.warn("[Roster] Cannot deregister; this machine will expire after its TTL: {}", e.getMessage());
        }
    }

    /**
     * Returns whether the instance record was registered by this process. The id alone does not show that, because ids
     * are based on addresses. Another process can have the same address if it has replaced this process or runs behind
     * a NAT.
     */
    private static boolean isOwn(JSONObject record) {
        JSONObject metadata = record.getJSONObject("metadata");
        return HostNameUtil.getHostName().equals(record.getString("hostname"))
            && String.valueOf(PidUtil.getPid()).equals(metadata.getString("pid"))
            && String.valueOf(ManagementFactory.getRuntimeMXBean().getStartTime())
                .equals(metadata.getString("start_time"));
    }
}
