package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.node.metric.MetricNode;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;

/**
 * The Sentinel dashboards' progress in reading the metric log of one machine (an instance of an app).
 *
 * <p>The last line read also serves as the machine's fingerprint. A machine's responses do not name its app, and
 * another app may reuse its address. But no other app has logged the same line, so a response that contains the line
 * comes from the same machine. Dashboards exchange these objects, so that any of them can recognize any machine.
 */
final class MetricLog {
    /** Time in ms up to which the machine's metrics have been read. */
    public volatile long until;
    /**
     * Records which dashboard stores which time range of the metrics. A key is the start of a range in ms; its value is
     * the dashboard's incarnation (the number of its registration in Roster). A dashboard keeps its ranges when another
     * one takes over polling the machine.
     */
    public volatile TreeMap<Long, Long> storedBy = new TreeMap<>();
    /**
     * The last line read from the machine's metric log. A response that repeats it comes from the same machine. Null if
     * there is no usable line.
     */
    public volatile String line;
    /**
     * Time in ms since which another app may be answering at the machine's address, or 0. A later heartbeat of the
     * machine proves otherwise, and resets this to 0.
     */
    public volatile long unprovenSince;

    MetricLog() {
    }

    /** Returns the log with the later {@link #until}. Either argument may be null. */
    static MetricLog later(MetricLog one, MetricLog other) {
        return other == null || one != null && one.until > other.until ? one : other;
    }

    /**
     * Returns the time in ms from which metrics must be read: the start of the first range whose dashboard has left, or
     * else {@link #until}.
     *
     * @param alive incarnations (registration numbers) of the dashboards that are registered in Roster
     */
    long missingFrom(Set<Long> alive) {
        return storedBy.entrySet().stream().filter(part -> !alive.contains(part.getValue()))
            .mapToLong(Map.Entry::getKey).min().orElse(until);
    }

    /**
     * Returns whether no dashboard stores the metrics of {@code time}, because they were never read, or because the
     * dashboard that read them has left.
     */
    boolean isMissing(long time, Set<Long> alive) {
        Map.Entry<Long, Long> part = storedBy.floorEntry(time);
        return time >= until || part != null && !alive.contains(part.getValue());
    }

    /** Records that {@code dashboard} has read and stored all metrics before {@code end} that no live dashboard had. */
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
     * Returns the start time in ms of the next metrics request: early enough to cover {@code from}, and to read {@link
     * #line} again.
     */
    long overlap(long from) {
        return line == null ? from : Math.min(from, second());
    }

    /** Returns the timestamp in ms of {@link #line}, the last log line read. */
    long second() {
        return Long.parseLong(line.substring(0, line.indexOf('|')));
    }

    /**
     * Records that the machine did not answer, so another app may take over its address. If {@link #line} is null,
     * responses are not trusted until the machine's next heartbeat.
     */
    void fail(long now) {
        if (line == null) {
            unprovenSince = now;
        }
    }

    /**
     * Checks that a response comes from this machine, and advances {@link #line}. The caller must have requested the
     * metrics from the time that {@link #overlap} returns, so that the machine's response includes the last line read.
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
        // Sentinel may omit a log's first second from later responses, so its lines cannot identify the machine.
        // Therefore update the line only if the response covers at least two new seconds.
        if (answer.stream().mapToLong(MetricNode::getTimestamp)
            .anyMatch(time -> time > known && time < last.getTimestamp())) {
            unprovenSince = line == null ? now : unprovenSince;
            line = last.toThinString();
        }
        return true;
    }

    /**
     * Returns the last line before the timestamps in a response jump back. If processes of one app share a log directory,
     * a response concatenates several log files, and only the first file can be relied on.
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

    /** Returns whether {@link #line} is known to come from this machine, and not from another app at its address. */
    boolean provesIdentity() {
        return line != null && unprovenSince == 0;
    }
}
