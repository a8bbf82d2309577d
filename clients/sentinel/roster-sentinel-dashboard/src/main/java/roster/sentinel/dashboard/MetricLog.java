package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.node.metric.MetricNode;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;

/**
 * Tracks how far the Sentinel dashboards have read the metric log of one machine (an instance of an app).
 *
 * <p>This class also detects when another app reuses the machine's address. Metrics responses do not include the app's
 * name, so the dashboard remembers the last log line that it read. Only the original machine has logged that line, so a
 * response that contains the line must come from that machine.
 *
 * <p>Dashboards share their {@code MetricLog} objects, so every dashboard can do this check for every machine.
 */
final class MetricLog {
    /** Time in ms up to which the machine's metrics have been read. */
    public volatile long until;
    /**
     * Records which dashboard stores the machine's metrics for each time range. The key is the start of the range in
     * ms. The value is the dashboard's incarnation, a number that identifies its registration in Roster. Stored metrics
     * do not move when another dashboard takes over polling the machine.
     */
    public volatile TreeMap<Long, Long> storedBy = new TreeMap<>();
    /**
     * The last line read from the machine's metric log, or null if there is no usable line. If a later response
     * contains this line, the dashboard knows that it is still polling the same machine.
     */
    public volatile String line;
    /**
     * The time in ms since which the machine's address has been unconfirmed, or 0 if the address is confirmed. Another
     * app may have taken over an unconfirmed address, so responses after this time may come from that app. A later
     * heartbeat from the machine confirms the address, and resets this field to 0.
     */
    public volatile long unprovenSince;

    MetricLog() {
    }

    /** Returns whichever log has the more recent {@link #until} timestamp. Either argument may be null. */
    static MetricLog later(MetricLog one, MetricLog other) {
        return other == null || one != null && one.until > other.until ? one : other;
    }

    /**
     * Returns the earliest time, in ms, for which metrics are missing. Normally this is where the last read ended
     * ({@link #until}). It can be earlier if a dashboard has left, because the metrics stored there are lost.
     *
     * @param alive incarnations (registration numbers) of the dashboards that are registered in Roster
     */
    long missingFrom(Set<Long> alive) {
        return storedBy.entrySet().stream().filter(part -> !alive.contains(part.getValue()))
            .mapToLong(Map.Entry::getKey).min().orElse(until);
    }

    /**
     * Returns true if the metrics for {@code time} are missing. Metrics are missing if they were never fetched, or if
     * the dashboard that stored them is no longer running.
     */
    boolean isMissing(long time, Set<Long> alive) {
        Map.Entry<Long, Long> part = storedBy.floorEntry(time);
        return time >= until || part != null && !alive.contains(part.getValue());
    }

    /**
     * Records that {@code dashboard} has filled all gaps in the stored metrics up to the time {@code end}. A gap is a
     * time range that was never fetched, or that was stored by a dashboard that is no longer running.
     */
    void stored(long dashboard, long end, Set<Long> alive) {
        TreeMap<Long, Long> parts = new TreeMap<>(storedBy);
        parts.replaceAll((from, former) -> alive.contains(former) ? former : dashboard);
        if (parts.isEmpty() || parts.lastEntry().getValue() != dashboard) {
            parts.put(until, dashboard);
        }
        Long oldest = parts.floorKey(end - Metrics.RETENTION_MS);
        storedBy = oldest == null ? parts : new TreeMap<>(parts.tailMap(oldest));
        until = end;
    }

    /**
     * Returns the start time in ms for the next metrics request. The start time is normally {@code from}. If the last
     * log line read ({@link #line}) is older, its timestamp is used instead, so that the response includes that line
     * again.
     */
    long overlap(long from) {
        return line == null ? from : Math.min(from, second());
    }

    /** Returns the timestamp in ms of {@link #line}, the last log line read. */
    long second() {
        return Long.parseLong(line.substring(0, line.indexOf('|')));
    }

    /**
     * Records that the machine did not respond. Another app could now reuse the machine's address.
     *
     * <p>The dashboard normally verifies the sender of a response by looking for a known log line ({@link #line}). If
     * no line is known yet, the dashboard does not trust responses until the machine sends its next heartbeat.
     */
    void fail(long now) {
        if (line == null) {
            unprovenSince = now;
        }
    }

    /**
     * Checks that a metrics response comes from the expected machine (Sentinel client), and not from another app that
     * has reused its address.
     *
     * <p>The response must repeat the last log line that was read ({@link #line}). The caller must therefore request
     * metrics from the start time that {@link #overlap} returns. This method also updates {@code line}.
     *
     * @param heartbeat time of the last heartbeat that the machine itself sent, in ms since 1970
     * @return false if the response may have come from another app
     */
    boolean read(List<MetricNode> response, long heartbeat, long now) {
        if (line != null && !contains(response, line)) {
            line = null;
            unprovenSince = now;
        }
        if (heartbeat > unprovenSince) {
            unprovenSince = 0;
        } else if (line == null) {
            return false;
        }
        long known = line == null ? 0 : second();
        MetricNode last = last(response);
        // Sentinel may omit a log's first second from later responses, so its lines cannot identify the machine.
        // Therefore update the line only if the response covers at least two new seconds.
        if (response.stream().mapToLong(MetricNode::getTimestamp)
            .anyMatch(time -> time > known && time < last.getTimestamp())) {
            unprovenSince = line == null ? now : unprovenSince;
            line = last.toThinString();
        }
        return true;
    }

    /**
     * Returns the last reliable metric line in a response. If several processes of one app share a log directory, the
     * response contains several log files in a row. Only the first file is reliable. Its end is detected by a timestamp
     * that is earlier than the previous one.
     */
    private static MetricNode last(List<MetricNode> response) {
        MetricNode last = null;
        for (MetricNode node : response) {
            if (last != null && node.getTimestamp() < last.getTimestamp()) {
                break;
            }
            last = node;
        }
        return last;
    }

    static boolean contains(List<MetricNode> response, String line) {
        return response.stream().anyMatch(node -> node.toThinString().equals(line));
    }

    /**
     * Returns whether the last log line read ({@link #line}) is known to come from this machine. Another app may have
     * reused the machine's address, so the address alone does not prove where the line came from.
     */
    boolean provesIdentity() {
        return line != null && unprovenSince == 0;
    }
}
