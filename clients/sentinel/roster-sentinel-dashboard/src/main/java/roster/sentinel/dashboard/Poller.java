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
 * Polls the machines (Sentinel clients) that are assigned to this dashboard. The poller fetches their metrics and uses
 * {@link RuleDelivery} to send them their rules. It also sends heartbeats on behalf of machines that cannot reach a
 * Roster node.
 *
 * <p>Only the poller's thread uses the {@link AssignedMachine} objects. Periodic queries and heartbeats run on
 * background threads.
 */
final class Poller {
    private static final Logger LOG = LoggerFactory.getLogger(Poller.class);
    /**
     * Length of the time windows in which metrics are fetched. All dashboards use the same window boundaries, so that
     * their data ends at the same second and can be combined into one chart.
     */
    private static final long WINDOW_MS = 6_000;
    /** Maximum delay before a Sentinel client writes newly collected metrics to its metric log. */
    private static final long WRITE_DELAY_MS = 2_000;
    /**
     * Period over which the metrics requests for one time window are spread, so that the machines are not all polled at
     * once.
     */
    private static final long SPREAD_MS = 3_000;
    private static final long TICK_MS = 500;
    private static final long REFRESH_EVERY_MS = 5_000;
    /**
     * If a machine has sent no heartbeat for this long but still responds to polls, this dashboard sends heartbeats on
     * its behalf. Such a machine has probably lost its connection to Roster.
     */
    private static final long PROXY_HEARTBEAT_AFTER_MS = 20_000;
    private static final Set<String> PSEUDO_RESOURCES = new HashSet<>(Arrays.asList(
        Constants.TOTAL_IN_RESOURCE_NAME, Constants.SYSTEM_LOAD_RESOURCE_NAME, Constants.CPU_USAGE_RESOURCE_NAME));

    private final ObservedHeartbeats heartbeats;
    private final MachineClient client;
    private final Worker worker;
    private final Machines machines;
    private final Metrics metrics;
    private final PeerDashboards others;
    private final RuleDelivery delivery;
    private final Map<String, AssignedMachine> assigned = new HashMap<>();
    /**
     * How far this dashboard has read each machine's metric log. The map also includes machines that are no longer
     * assigned to this dashboard.
     */
    private final Map<String, MetricLog> progress = new ConcurrentHashMap<>();
    /**
     * The other dashboards' progress in each machine's metric log, as they last reported it. The entries are retained
     * when a dashboard dies, so that this dashboard can continue where the dead one stopped.
     */
    private final Map<String, MetricLog> peerProgress = new ConcurrentHashMap<>();
    private boolean isAskingForHeartbeats;
    private long takeoverCheckedAt;
    /**
     * The last time, in ms, at which this dashboard's lease was known to be valid. Another dashboard can only have
     * taken over this dashboard's machines after that time.
     */
    private long safeAt;
    /**
     * The number that identifies this dashboard's registration in Roster, or 0 if the dashboard was not registered at
     * the last check. The stored metrics were collected under this registration.
     */
    private long incarnation;
    private final ScheduledExecutorService thread = daemon("roster-poller");
    private final ScheduledExecutorService background = daemon("roster-background");

    Poller(Nodes nodes, MachineClient client, Worker worker, Machines machines, Rules rules, Metrics metrics,
           PeerDashboards others, Adoption adoption) {
        this.heartbeats = new ObservedHeartbeats(nodes);
        this.client = client;
        this.worker = worker;
        this.machines = machines;
        this.metrics = metrics;
        this.others = others;
        this.delivery = new RuleDelivery(client, machines, rules, adoption, thread);
        thread.scheduleWithFixedDelay(guarded(this::tick), 0, TICK_MS, TimeUnit.MILLISECONDS);
        background.scheduleWithFixedDelay(
            guarded(this::refresh), 0, REFRESH_EVERY_MS, TimeUnit.MILLISECONDS);
    }

    static ScheduledExecutorService daemon(String name) {
        return Executors.newSingleThreadScheduledExecutor(task -> {
            Thread thread = new Thread(task, name);
            thread.setDaemon(true);
            return thread;
        });
    }

    /** Wraps a periodic task to catch and log its exceptions, which would otherwise cancel all later runs. */
    private static Runnable guarded(Runnable task) {
        return () -> {
            try {
                task.run();
            } catch (RuntimeException e) {
                LOG.error("Unexpected error in a periodic task; it will run again", e);
            }
        };
    }

    /**
     * Returns the timestamp (in ms) up to which all dashboards should have fetched the metrics. The result is rounded
     * down to a multiple of {@link #WINDOW_MS}, because metrics are fetched in intervals of that length.
     */
    static long completeUntil(long now) {
        return (now - WRITE_DELAY_MS - SPREAD_MS - 2 * TICK_MS) / WINDOW_MS * WINDOW_MS;
    }

    /** Runs {@link #tick} immediately, because the machines or the rules have changed. */
    void wake() {
        thread.execute(guarded(this::tick));
    }

    /**
     * Drops all machines and metrics. Called when other dashboards have taken over this dashboard's machines. Those
     * dashboards fetch the same metrics again, so keeping the metrics here would count them twice in the charts.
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

    /** Reads when each machine last sent a heartbeat, and when it last responded to a dashboard's poll. */
    private void refresh() {
        machines.refreshHeartbeats();
        peerProgress.putAll(others.progress());
        Map<String, Long> responseTimes = new HashMap<>();
        for (Map<String, MetricLog> logs : Arrays.asList(peerProgress, progress)) {
            logs.forEach((key, log) -> responseTimes.merge(key, log.until, Math::max));
        }
        machines.setPollResponseTimes(responseTimes);
    }

    private void tick() {
        long now = System.currentTimeMillis();
        progress.values().removeIf(log -> log.until < now - Metrics.RETENTION_MS);
        peerProgress.values().removeIf(log -> log.until < now - Metrics.RETENTION_MS);
        long current = worker.incarnation();
        if (current != incarnation) {
            incarnation = current;
            evicted();
        }
        noticeTakeover(now);
        updateAssignments(now);
        Set<Long> alive = worker.incarnations();
        for (AssignedMachine machine : assigned.values()) {
            delivery.deliver(machine, now);
            long spread = Math.floorMod(machine.key.hashCode(), (int) SPREAD_MS);
            long window = (now - WRITE_DELAY_MS - spread) / WINDOW_MS * WINDOW_MS;
            if (!machine.isBusy && machine.requestedUntil < window) {
                fetch(machine, window, alive);
            }
        }
        askForHeartbeats(now);
    }

    /**
     * Asks a Roster node for the last heartbeat time of each machine that has rule changes pending. A recent heartbeat
     * proves that the machine is still running at its registered address, so {@link RuleDelivery} can safely send the
     * rules there.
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
                LOG.debug("Delaying rule delivery: cannot read the last heartbeats: {}", e.toString());
            }
            thread.execute(guarded(() -> {
                isAskingForHeartbeats = false;
                newest.forEach((key, heartbeat) -> {
                    AssignedMachine machine = assigned.get(key);
                    if (machine != null) {
                        delivery.recordHeartbeat(machine, heartbeat, now, System.currentTimeMillis());
                    }
                });
            }));
        });
    }

    /**
     * Stops polling if other dashboards have taken over the machines that this dashboard polls. Asks the other
     * dashboards directly, because this dashboard may be unable to reach any Roster node. In that case, Roster cannot
     * tell this dashboard that its registration has expired.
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
        // Also check the machines that this dashboard polled earlier. If the other dashboards consider this dashboard
        // dead, they fetch those machines' old metrics again and remove this dashboard's entries from storedBy.
        Predicate<String> isReadAgain =
            key -> progress.containsKey(key) && !present.get(key).storedBy.containsValue(incarnation);
        if (present.keySet().stream().anyMatch(isReadAgain.or(assigned::containsKey))) {
            LOG.warn("The other dashboards took over this one's machines, because it cannot reach any Roster node");
            worker.suspend();
            evicted();
        }
    }

    private void updateAssignments(long now) {
        Map<String, JSONObject> records = machines.records();
        Map<String, String> owners = Machines.owners(records);
        List<String> added = new ArrayList<>();
        Set<String> assignments = worker.assignments();
        assigned.values().removeIf(machine -> !machine.isBusy
            && !(assignments.contains(machine.key) && records.containsKey(machine.key)));
        assignments.forEach(key -> {
            AssignedMachine machine = assigned.get(key);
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
                assigned.put(key, new AssignedMachine(key, records.get(key), log == null ? new MetricLog() : log, now));
            }
        }
        worker.releaseAllBut(assigned.keySet());
    }

    /**
     * Fetches up to 5 minutes of a machine's metrics, ending at the time {@code window} (in ms). Metrics that a
     * dashboard has already stored are skipped, as long as that dashboard is still running.
     */
    private void fetch(AssignedMachine machine, long window, Set<Long> alive) {
        long self = incarnation;
        long from = Math.max(machine.log.missingFrom(alive), window - Metrics.RETENTION_MS);
        machine.requestedUntil = window;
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
            worker.recordPoll(machine.key, failure == null ? body.length() : 0);
            long now = System.currentTimeMillis();
            if (failure != null) {
                LOG.debug("{} of {} did not respond: {}", machine.address(), machine.app(), failure.toString());
                machine.log.fail(now);
                machine.applied.clear();
                return;
            }
            List<MetricNode> found = parse(body, begin, window);
            if (!machine.log.read(found, machines.lastHeartbeat(machine), now)) {
                LOG.debug("An app other than {} may have responded at {}", machine.app(), machine.address());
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
                boolean isInRange = node.getTimestamp() >= from && node.getTimestamp() < until;
                if (isInRange && !PSEUDO_RESOURCES.contains(node.getResource())) {
                    nodes.add(node);
                }
            } catch (RuntimeException e) {
                unreadable = line;
            }
        }
        if (unreadable != null) {
            LOG.warn("Skipped metric lines that cannot be parsed, such as: {}", unreadable);
        }
        return nodes;
    }

    /**
     * Sends a heartbeat on behalf of a machine that responds to polls but whose own heartbeats do not reach any node,
     * so that it stays registered.
     */
    private void proxyHeartbeat(AssignedMachine machine) {
        boolean isSilent =
            System.currentTimeMillis() - machines.lastHeartbeat(machine) > PROXY_HEARTBEAT_AFTER_MS;
        if (isSilent) {
            heartbeats.send(machine.app(), machine.address(), machine.record.getLong("incarnation"));
        }
    }
}
