package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.dashboard.datasource.entity.MetricEntity;
import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.TypeReference;
import java.io.IOException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.function.Supplier;
import javax.servlet.Filter;
import javax.servlet.FilterChain;
import javax.servlet.ServletException;
import javax.servlet.ServletRequest;
import javax.servlet.ServletResponse;
import javax.servlet.http.HttpServletRequest;
import javax.servlet.http.HttpServletResponse;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import roster.client.Nodes;

/**
 * Exchanges metrics with the other dashboards. A dashboard that does not respond in time is omitted from the result.
 */
final class PeerDashboards implements Filter {
    private static final Logger LOG = LoggerFactory.getLogger(PeerDashboards.class);
    private static final String METRICS = "/roster/own-metrics";
    private static final String PROGRESS = "/roster/progress";
    private static final String KEY_HEADER = "Roster-Dashboard-Key";
    private static final int TIMEOUT_MS = 1_500;

    private final Supplier<Worker> worker;
    private final Supplier<Metrics> metrics;
    private final Supplier<Poller> poller;
    private final Executor threads = Executors.newCachedThreadPool(task -> {
        Thread thread = new Thread(task, "roster-others");
        thread.setDaemon(true);
        return thread;
    });

    PeerDashboards(Supplier<Worker> worker, Supplier<Metrics> metrics, Supplier<Poller> poller) {
        this.worker = worker;
        this.metrics = metrics;
        this.poller = poller;
    }

    /** Returns the metrics that the other dashboards have stored for an app, starting at the given time in ms. */
    List<MetricEntity> metrics(String app, long since) {
        List<MetricEntity> all = new ArrayList<>();
        for (String body : query(METRICS + "?app=" + Nodes.encode(app) + "&since=" + since)) {
            all.addAll(JSON.parseArray(body, MetricEntity.class));
        }
        return all;
    }

    /** Returns how far the other dashboards have read each machine's metric log. The furthest position wins. */
    Map<String, MetricLog> progress() {
        Map<String, MetricLog> latest = new HashMap<>();
        for (String body : query(PROGRESS)) {
            JSON.parseObject(body, new TypeReference<Map<String, MetricLog>>() { })
                .forEach((key, log) -> latest.merge(key, log, MetricLog::later));
        }
        return latest;
    }

    private List<String> query(String path) {
        List<CompletableFuture<String>> responses = new ArrayList<>();
        Worker self = worker.get();
        for (JSONObject other : self == null ? new ArrayList<JSONObject>() : self.others()) {
            responses.add(CompletableFuture.supplyAsync(() -> query(other, path), threads));
        }
        List<String> bodies = new ArrayList<>();
        for (CompletableFuture<String> response : responses) {
            String body = response.join();
            if (body != null) {
                bodies.add(body);
            }
        }
        return bodies;
    }

    private static String query(JSONObject other, String path) {
        JSONObject metadata = other.getJSONObject("metadata");
        Nodes address = new Nodes(other.getString("id") + metadata.getString("path"));
        try {
            Nodes.Response response =
                address.send("GET", path, TIMEOUT_MS, null, null, KEY_HEADER, metadata.getString("key"));
            if (response.status == 200) {
                return response.body;
            }
            LOG.warn("Cannot query dashboard {}; charts will omit its machines: HTTP {}", other.getString("id"),
                response.status);
        } catch (IOException e) {
            LOG.warn("Cannot query dashboard {}; charts will omit its machines: {}", other.getString("id"),
                e.getMessage());
        }
        return null;
    }

    /** Serves the requests of the other dashboards. They authenticate with {@link Worker#key} instead of logging in. */
    @Override
    public void doFilter(ServletRequest request, ServletResponse response, FilterChain chain)
        throws IOException, ServletException {
        HttpServletRequest http = (HttpServletRequest) request;
        String path = http.getServletPath();
        if (!path.equals(METRICS) && !path.equals(PROGRESS)) {
            chain.doFilter(request, response);
            return;
        }
        Worker self = worker.get();
        if (self == null || !self.key.equals(http.getHeader(KEY_HEADER))) {
            ((HttpServletResponse) response).sendError(HttpServletResponse.SC_FORBIDDEN);
            return;
        }
        Object body = path.equals(PROGRESS) ? poller.get().progress()
            : metrics.get().own(http.getParameter("app"), Long.parseLong(http.getParameter("since")));
        response.setContentType("application/json");
        response.setCharacterEncoding("UTF-8");
        response.getWriter().write(JSON.toJSONString(body));
    }
}
