package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.dashboard.datasource.entity.MetricEntity;
import com.alibaba.csp.sentinel.dashboard.repository.metric.MetricsRepository;
import com.alibaba.csp.sentinel.node.metric.MetricNode;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.Date;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BiFunction;
import java.util.stream.Collectors;

/**
 * The metrics of the last 5 minutes. Each dashboard stores only the metrics of the machines that it polls, summed by
 * app, resource and second. A query adds up the metrics of all dashboards.
 */
class Metrics implements MetricsRepository<MetricEntity> {
    static final long RETENTION_MS = 5 * 60_000;

    private static final long ONE_MINUTE_MS = 60_000;
    private static final long CACHED_MS = 1_000;

    /** The metrics that this dashboard has fetched: by app, then by resource, then by time in ms. */
    private final Map<String, Map<String, TreeMap<Long, MetricEntity>>> own = new ConcurrentHashMap<>();
    private final Map<String, Sum> sums = new ConcurrentHashMap<>();
    /** Fetches metrics from the other dashboards. Takes the app and the start time in ms. */
    private final BiFunction<String, Long, List<MetricEntity>> others;

    private static final class Sum {
        final long at = System.currentTimeMillis();
        final Map<String, TreeMap<Long, MetricEntity>> resources = new HashMap<>();
    }

    Metrics(BiFunction<String, Long, List<MetricEntity>> others) {
        this.others = others;
    }

    /** Adds the metrics of one machine. */
    void add(String app, List<MetricNode> nodes) {
        Map<String, TreeMap<Long, MetricEntity>> resources = own.computeIfAbsent(app, name -> new HashMap<>());
        long oldest = System.currentTimeMillis() - RETENTION_MS;
        synchronized (resources) {
            for (MetricNode node : nodes) {
                MetricEntity entity = new MetricEntity();
                entity.setApp(app);
                entity.setResource(node.getResource());
                entity.setTimestamp(new Date(node.getTimestamp() / 1000 * 1000));
                entity.setPassQps(node.getPassQps());
                entity.setBlockQps(node.getBlockQps());
                entity.setExceptionQps(node.getExceptionQps());
                entity.setRtAndSuccessQps(node.getRt(), node.getSuccessQps());
                entity.setCount(1);
                add(resources, entity);
            }
            resources.values().forEach(seconds -> seconds.headMap(oldest).clear());
            resources.values().removeIf(Map::isEmpty);
        }
    }

    private static void add(Map<String, TreeMap<Long, MetricEntity>> resources, MetricEntity added) {
        resources.computeIfAbsent(added.getResource(), name -> new TreeMap<>())
            .merge(added.getTimestamp().getTime(), added, Metrics::sum);
    }

    /**
     * Adds up two records of metrics. Their response times ({@code rt}) can be added, because each is a total over the
     * successful calls, not an average.
     */
    private static MetricEntity sum(MetricEntity one, MetricEntity other) {
        MetricEntity sum = new MetricEntity();
        sum.setApp(one.getApp());
        sum.setResource(one.getResource());
        sum.setTimestamp(one.getTimestamp());
        sum.setGmtCreate(one.getGmtCreate());
        sum.setPassQps(one.getPassQps() + other.getPassQps());
        sum.setBlockQps(one.getBlockQps() + other.getBlockQps());
        sum.setExceptionQps(one.getExceptionQps() + other.getExceptionQps());
        sum.setSuccessQps(one.getSuccessQps() + other.getSuccessQps());
        sum.setRt(one.getRt() + other.getRt());
        sum.setCount(one.getCount() + other.getCount());
        return sum;
    }

    /** Returns the metrics that this dashboard has stored for an app, starting at the given time in ms. */
    List<MetricEntity> own(String app, long since) {
        List<MetricEntity> found = new ArrayList<>();
        Map<String, TreeMap<Long, MetricEntity>> resources = own.get(app);
        if (resources != null) {
            synchronized (resources) {
                resources.values().forEach(seconds -> found.addAll(seconds.tailMap(since).values()));
            }
        }
        return found;
    }

    /**
     * Drops this dashboard's metrics after other dashboards have taken over its machines. Those dashboards fetch the
     * same metrics again, so keeping them here would count them twice.
     */
    void clear() {
        own.clear();
    }

    /**
     * Returns an app's metrics, summed over all dashboards. Caches the result briefly, because the app's page makes a
     * separate query for each resource.
     */
    private Map<String, TreeMap<Long, MetricEntity>> all(String app) {
        long now = System.currentTimeMillis();
        sums.values().removeIf(sum -> now - sum.at > CACHED_MS);
        return sums.computeIfAbsent(app, name -> {
            Sum sum = new Sum();
            long since = now - RETENTION_MS;
            long complete = Poller.completeUntil(now);
            List<MetricEntity> metrics = new ArrayList<>(own(app, since));
            metrics.addAll(others.apply(app, since));
            Date created = new Date(now);
            for (MetricEntity metric : metrics) {
                if (metric.getTimestamp().getTime() < complete) {
                    metric.setGmtCreate(created);
                    add(sum.resources, metric);
                }
            }
            return sum;
        }).resources;
    }

    @Override
    public void save(MetricEntity metric) {
        throw new UnsupportedOperationException("metrics come from the machines");
    }

    @Override
    public void saveAll(Iterable<MetricEntity> metrics) {
        metrics.forEach(this::save);
    }

    @Override
    public List<MetricEntity> queryByAppAndResourceBetween(String app, String resource, long start, long end) {
        TreeMap<Long, MetricEntity> seconds = app == null ? null : all(app).get(resource);
        return seconds == null || start > end
            ? new ArrayList<>() : new ArrayList<>(seconds.subMap(start, true, end, true).values());
    }

    /**
     * Returns the resources that have metrics in the last minute. They are sorted by the number of blocked calls and
     * then by the number of passed calls, highest first.
     */
    @Override
    public List<String> listResourcesOfApp(String app) {
        if (app == null) {
            return new ArrayList<>();
        }
        long since = System.currentTimeMillis() - ONE_MINUTE_MS;
        return all(app).values().stream()
            .map(seconds -> seconds.tailMap(since).values().stream().reduce(Metrics::sum).orElse(null))
            .filter(sum -> sum != null)
            .sorted(Comparator.comparing(MetricEntity::getBlockQps).thenComparing(MetricEntity::getPassQps).reversed())
            .map(MetricEntity::getResource)
            .collect(Collectors.toList());
    }
}
