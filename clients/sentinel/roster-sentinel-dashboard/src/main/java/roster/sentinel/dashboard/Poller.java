package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.Constants;
import com.alibaba.csp.sentinel.node.metric.MetricNode;
import com.alibaba.fastjson.JSONObject;
import java.io.IOException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.function.Predicate;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import roster.client.Nodes;

/**
 * Polls the machines that are assigned to this dashboard: fetches their metrics, sends heartbeats for machines that
 * cannot reach a node themselves, and has {@link RuleDelivery} deliver their rules. Only the poller's thread uses the
 * {@link Assigned} objects; periodic queries and heartbeats run on background threads.
 */
final class Poller {
    private static final Logger LOG = LoggerFactory.getLogger(Poller.class);
    /**
     * Length of the time windows in which metrics are fetched. All dashboards use the same window boundaries, so that a
     * chart combined from their data is complete up to one common second.
     */
    private static final long WINDOW_MS = 6_000;
    /** Maximum time that a machine (a Sentinel client) needs to write a past second's metrics to its metric log. */
    private static final long WRITE_DELAY_MS = 2_000;
    /**
     * Time over which the requests for one window of metrics are spread, so that not all machines are polled at once.
     */
    private static final long SPREAD_MS = 3_000;
    private static final long TICK_MS = 500;
    private static final long REFRESH_EVERY_MS = 5_000;
    /**
     * Time without a heartbeat after which this dashboard sends heartbeats on behalf of a machine that still answers
     * polls. Such a machine has probably lost the connection to its node.
     */
    private static final long PROXY_HEARTBEAT_AFTER_MS = 20_000;
    private static final Set<String> NO_RESOURCES = new HashSet<>(Arrays.asList(
        Constants.TOTAL_IN_RESOURCE_NAME, Constants.SYSTEM_LOAD_RESOURCE_NAME, Constants.CPU_USAGE_RESOURCE_NAME));

    private final ObservedHeartbeats heartbeats;
    private final MachineClient client;
    private final Worker worker;
    private final Machines machines;
    private final Metrics metrics;
    private final Others others;
    private final RuleDelivery delivery;
    private final Map<String, Assigned> assigned = new HashMap<>();
    /** This dashboard's progress in each machine's metric log, including machines that are no longer assigned to it. */
    private final Map<String, MetricLog> progress = new ConcurrentHashMap<>();
    /**
     * The other dashboards' progress in each machine's metric log, as they last reported it. The entries outlive a
     * dashboard that dies, so that this dashboard can take over from it.
     */
    private final Map<String, MetricLog> peerProgress = new ConcurrentHashMap<>();
    private boolean isAskingForHeartbeats;
    private long takeoverCheckedAt;
    /** The last time in ms at which the other dashboards cannot have had this one's machines. */
    private long safeAt;
    /** The incarnation of this dashboard that has stored the metrics; 0 for none. */
    private long incarnation;
    private final ScheduledExecutorService thread = daemon("roster-poller");
    private final ScheduledExecutorService background = daemon("roster-background");

    Poller(Nodes nodes, MachineClient client, Worker worker, Machines machines, Rules rules, Metrics metrics,
           Others others, boolean adoptRules) {
        this.heartbeats = new ObservedHeartbeats(nodes);
        this.client = client;
        this.worker = worker;
        this.machines = machines;
        this.metrics = metrics;
        this.others = others;
        this.delivery = new RuleDelivery(client, machines, rules, thread, adoptRules);
        thread.scheduleWithFixedDelay(guarded(this::tick), 0, TICK_MS, TimeUnit.MILLISECONDS);
        background.scheduleWithFixedDelay(
            guarded(this::refresh), 0, REFRESH_EVERY_MS, TimeUnit.MILLISECONDS);
    }

    private static ScheduledExecutorService daemon(String name) {
        return Executors.newSingleThreadScheduledExecutor(task -> {
            Thread thread = new Thread(task, name);
            thread.setDaemon(true);
            return thread;
        });
    }

    /** Catches and logs exceptions of a repeated task. Otherwise they would end the repetition. */
    private static Runnable guarded(Runnable task) {
        return () -> {
            try {
                task.run();
            } catch (RuntimeException e) {
                LOG.error("Unexpected error; the next round follows", e);
            }
        };
    }

    /** Returns the time in ms up to which all dashboards should have fetched the metrics: the end of a fetch window. */
    static long completeUntil(long now) {
        return (now - WRITE_DELAY_MS - SPREAD_MS - 2 * TICK_MS) / WINDOW_MS * WINDOW_MS;
    }

    /** Runs {@link #tick} immediately, because the machines or the rules have changed. */
    void wake() {
        thread.execute(guarded(this::tick));
    }

    /**
     * Drops all machines and metrics. Called when the other dashboards have taken over this one's machines: they fetch
     * the same metrics again, so the charts would otherwise count them twice.
     */
    private void evicted() {
        assigned.clear();
        peerProgress.putAll(progress);
        progress.clear();
        metrics.clear();
    }

    /** Returns how far this dashboard has read each machine's metric log. */
    Map<String, MetricLog> progress() {
        return progress;
    }

    /** Reads when each machine last sent a heartbeat, and when it last answered a dashboard. */
    private void refresh() {
        machines.refreshHeartbeats();
        peerProgress.putAll(others.progress());
        Map<String, Long> answers = new HashMap<>();
        for (Map<String, MetricLog> logs : Arrays.asList(peerProgress, progress)) {
            logs.forEach((key, log) -> answers.merge(key, log.until, Math::max));
        }
        machines.setAnswers(answers);
    }

    private void tick() {
        long now = System.currentTimeMillis();
        progress.values().removeIf(log -> log.until < now - Metrics.KEPT_MS);
        peerProgress.values().removeIf(log -> log.until < now - Metrics.KEPT_MS);
        long current = worker.incarnation();
        if (current != incarnation) {
            incarnation = current;
            evicted();
        }
        noticeTakeover(now);
        followAssignments(now);
        Set<Long> alive = worker.incarnations();
        for (Assigned machine : assigned.values()) {
            delivery.deliver(machine, now);
            long spread = Math.floorMod(machine.key.hashCode(), (int) SPREAD_MS);
            long window = (now - WRITE_DELAY_MS - spread) / WINDOW_MS * WINDOW_MS;
            if (!machine.isBusy && machine.asked < window) {
                fetch(machine, window, alive);
            }
        }
        askForHeartbeats(now);
    }

    /**
     * Asks a node for the last heartbeats of the machines that wait for changed rules. A fresh heartbeat proves that a
     * machine still has its address, so that {@link RuleDelivery} can send the rules there.
     */
    private void askForHeartbeats(long now) {
        Set<String> apps = delivery.waitingApps(assigned.values());
        if (apps.isEmpty() || isAskingForHeartbeats) {
            return;
        }
        isAskingForHeartbeats = true;
        background.execute(() -> {
            Map<String, Long> newest = new HashMap<>();
            try {
                for (String app : apps) {
                    newest.putAll(machines.newestHeartbeats(app));
                }
            } catch (IOException | RuntimeException e) {
                LOG.debug("Rules wait, because no node tells the last heartbeats: {}", e.toString());
            }
            thread.execute(guarded(() -> {
                isAskingForHeartbeats = false;
                newest.forEach((key, heartbeat) -> {
                    Assigned machine = assigned.get(key);
                    if (machine != null) {
                        delivery.recordHeartbeat(machine, heartbeat, now, System.currentTimeMillis());
                    }
                });
            }));
        });
    }

    /**
     * Stops polling if the other dashboards have taken over this one's machines. Asks those dashboards directly,
     * because a dashboard that cannot reach any Roster node does not learn of its eviction.
     */
    private void noticeTakeover(long now) {
        safeAt = worker.isSafe() ? now : safeAt;
        long confirmed = safeAt - worker.safeMs();
        if (safeAt == now || now - takeoverCheckedAt < WINDOW_MS) {
            return;
        }
        takeoverCheckedAt = now;
        Map<String, MetricLog> present = others.progress();
        present.values().removeIf(log -> log.until <= confirmed);
        // A takeover also shows in machines that this dashboard polled earlier. If the other dashboards consider this
        // one dead, they fetch those old metrics again and remove its entries from storedBy.
        Predicate<String> isReadAgain =
            key -> progress.containsKey(key) && !present.get(key).storedBy.containsValue(incarnation);
        if (present.keySet().stream().anyMatch(isReadAgain.or(assigned::containsKey))) {
            LOG.warn("The other dashboards took over this one's machines, because it reaches no Roster node");
            worker.suspend();
            evicted();
        }
    }

    private void followAssignments(long now) {
        Map<String, JSONObject> records = machines.records();
        Map<String, String> owners = owners(records);
        List<String> added = new ArrayList<>();
        Set<String> assignments = worker.assignments();
        assigned.values().removeIf(machine -> !machine.isBusy
            && !(assignments.contains(machine.key) && records.containsKey(machine.key)));
        assignments.forEach(key -> {
            Assigned machine = assigned.get(key);
            JSONObject record = records.get(key);
            if (record != null && key.equals(owners.get(record.getString("id")))) {
                if (machine == null) {
                    added.add(key);
                    return;
                }
                if (!record.getLong("incarnation").equals(machine.record.getLong("incarnation"))) {
                    machine.applied.clear();
                }
                machine.record = record;
            }
        });
        if (!added.isEmpty()) {
            Map<String, MetricLog> present = others.progress();
            for (String key : added) {
                MetricLog log =
                    MetricLog.later(MetricLog.later(peerProgress.get(key), present.get(key)), progress.get(key));
                assigned.put(key, new Assigned(key, records.get(key), log == null ? new MetricLog() : log, now));
            }
        }
        worker.releaseAllBut(assigned.keySet());
    }

    /** Maps each address to the key of the machine that registered there most recently. */
    private static Map<String, String> owners(Map<String, JSONObject> records) {
        Map<String, String> owners = new HashMap<>();
        records.forEach((key, record) -> owners.merge(record.getString("id"), key, (one, other) ->
            records.get(one).getLong("incarnation") > records.get(other).getLong("incarnation") ? one : other));
        return owners;
    }

    /**
     * Fetches a machine's metrics up to the time {@code window} (in ms), going back at most 5 minutes. Skips the
     * metrics that a live dashboard already stores.
     */
    private void fetch(Assigned machine, long window, Set<Long> alive) {
        long self = incarnation;
        long from = Math.max(machine.log.missingFrom(alive), window - Metrics.KEPT_MS);
        machine.asked = window;
        if (machine.log.until >= window) {
            return;
        }
        machine.isBusy = true;
        long begin = machine.log.overlap(from);
        client.metrics(machine.address(), begin, window - 1).whenCompleteAsync((body, failure) -> {
            machine.isBusy = false;
            if (assigned.get(machine.key) != machine) {
                return;
            }
            long now = System.currentTimeMillis();
            if (failure != null) {
                LOG.debug("{} of {} did not answer: {}", machine.address(), machine.app(), failure.toString());
                machine.log.fail(now);
                machine.applied.clear();
                return;
            }
            List<MetricNode> found = parse(body, begin, window);
            if (!machine.log.read(found, machines.lastHeartbeat(machine), now)) {
                LOG.debug("Another app than {} may have answered at {}", machine.app(), machine.address());
                machine.applied.clear();
                return;
            }
            found.removeIf(node -> node.getTimestamp() < from || !machine.log.isMissing(node.getTimestamp(), alive));
            machine.log.stored(self, window, alive);
            progress.put(machine.key, machine.log);
            metrics.add(machine.app(), found);
            proxyHeartbeat(machine);
            delivery.check(machine);
        }, thread);
    }

    static List<MetricNode> parse(String body, long from, long until) {
        List<MetricNode> nodes = new ArrayList<>();
        String unreadable = null;
        for (String line : body.split("\n")) {
            if (line.indexOf('|') < 0) {
                continue; // "No metrics"
            }
            try {
                MetricNode node = MetricNode.fromThinString(line);
                boolean isAsked = node.getTimestamp() >= from && node.getTimestamp() < until;
                if (isAsked && !NO_RESOURCES.contains(node.getResource())) {
                    nodes.add(node);
                }
            } catch (RuntimeException e) {
                unreadable = line;
            }
        }
        if (unreadable != null) {
            LOG.warn("Metrics are left out whose lines cannot be read, such as: {}", unreadable);
        }
        return nodes;
    }

    /**
     * Sends a heartbeat for a machine that answers, but whose own heartbeats reach no node, so that it stays
     * registered.
     */
    private void proxyHeartbeat(Assigned machine) {
        boolean isSilent =
            System.currentTimeMillis() - machines.lastHeartbeat(machine) > PROXY_HEARTBEAT_AFTER_MS;
        if (isSilent) {
            heartbeats.send(machine.app(), machine.address(), machine.record.getLong("incarnation"));
        }
    }
}
