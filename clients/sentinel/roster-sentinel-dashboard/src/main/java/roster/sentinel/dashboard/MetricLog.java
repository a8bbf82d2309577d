package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.node.metric.MetricNode;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;

/**
 * The part of a machine's metric log that the dashboards have read. Its last line proves that the machine still has its
 * address: a command port does not say to which app it belongs, but no other app has logged the same line. The
 * dashboards exchange these logs, so that each one recognizes all machines.
 */
final class MetricLog {
    /** End in ms of the last window that was read. */
    public volatile long until;
    /**
     * Incarnation of the dashboard that stores each part of the metrics, by the time in ms at which the part begins. A
     * dashboard keeps its part when it hands the machine over.
     */
    public volatile TreeMap<Long, Long> storedBy = new TreeMap<>();
    /** The last line, or null if the machine has logged too little. */
    public volatile String line;
    /** Time in ms from which on a heartbeat proves that the machine itself answers, or 0 if that is proved. */
    public volatile long unprovenSince;

    MetricLog() {
    }

    /** Returns the log that was read further. Either may be null. */
    static MetricLog later(MetricLog one, MetricLog other) {
        return other == null || one != null && one.until > other.until ? one : other;
    }

    /**
     * Returns the time in ms of the first metrics that no dashboard stores.
     *
     * @param alive incarnations of the registered dashboards
     */
    long missingFrom(Set<Long> alive) {
        return storedBy.entrySet().stream().filter(part -> !alive.contains(part.getValue()))
            .mapToLong(Map.Entry::getKey).min().orElse(until);
    }

    /** Returns whether no dashboard stores the metrics of a time: none has read them, or that one has left. */
    boolean isMissing(long time, Set<Long> alive) {
        Map.Entry<Long, Long> part = storedBy.floorEntry(time);
        return time >= until || part != null && !alive.contains(part.getValue());
    }

    /** Records that a dashboard has stored all missing metrics before {@code end}. */
    void stored(long dashboard, long end, Set<Long> alive) {
        TreeMap<Long, Long> parts = new TreeMap<>(storedBy);
        parts.replaceAll((from, former) -> alive.contains(former) ? former : dashboard);
        if (parts.isEmpty() || parts.lastEntry().getValue() != dashboard) {
            parts.put(until, dashboard);
        }
        Long oldest = parts.floorKey(end - Metrics.KEPT_MS);
        storedBy = oldest == null ? parts : new TreeMap<>(parts.tailMap(oldest));
        until = end;
    }

    /**
     * Returns the time in ms at which the next request must begin, so that its answer has the last line and all metrics
     * since {@code from}.
     */
    long overlap(long from) {
        return line == null ? from : Math.min(from, second());
    }

    /** Returns the time of the last line in ms. */
    long second() {
        return Long.parseLong(line.substring(0, line.indexOf('|')));
    }

    /**
     * Records that the machine did not answer. If no line identifies the machine, another app may have its address from
     * now on.
     */
    void fail(long now) {
        if (line == null) {
            unprovenSince = now;
        }
    }

    /**
     * Reads an answer, which begins at the last line.
     *
     * @param heartbeat time of the machine's last own heartbeat, in ms since 1970
     * @return false if another app may have answered
     */
    boolean read(List<MetricNode> answer, long heartbeat, long now) {
        if (line != null && !contains(answer, line)) {
            line = null;
            unprovenSince = now;
        }
        if (heartbeat > unprovenSince) {
            unprovenSince = 0;
        } else if (line == null) {
            return false;
        }
        long known = line == null ? 0 : second();
        MetricNode last = last(answer);
        // Sentinel does not always find the first second of a log again, so no line of that second can identify the
        // machine.
        if (answer.stream().mapToLong(MetricNode::getTimestamp)
            .anyMatch(time -> time > known && time < last.getTimestamp())) {
            unprovenSince = line == null ? now : unprovenSince;
            line = last.toThinString();
        }
        return true;
    }

    /**
     * Returns the last line of the first file in an answer. Processes of one app that share a folder for logs return
     * the lines of several files, and only the first file is certain.
     */
    private static MetricNode last(List<MetricNode> answer) {
        MetricNode last = null;
        for (MetricNode node : answer) {
            if (last != null && node.getTimestamp() < last.getTimestamp()) {
                break;
            }
            last = node;
        }
        return last;
    }

    static boolean contains(List<MetricNode> answer, String line) {
        return answer.stream().anyMatch(node -> node.toThinString().equals(line));
    }

    /** Returns whether only the machine itself can have logged the last line. */
    boolean provesIdentity() {
        return line != null && unprovenSince == 0;
    }
}
