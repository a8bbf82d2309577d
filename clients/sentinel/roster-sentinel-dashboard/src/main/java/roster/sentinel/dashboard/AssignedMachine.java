package roster.sentinel.dashboard;

import com.alibaba.fastjson.JSONObject;
import java.util.EnumMap;
import java.util.EnumSet;
import java.util.Map;
import java.util.Set;
import roster.sentinel.RuleKind;

/** A machine (Sentinel's word for an instance) that this dashboard polls. Only the poller's thread uses it. */
final class AssignedMachine {
    /** The machine's key, as returned by {@link Mirror#key}. */
    final String key;
    /** The machine's record in Roster. */
    JSONObject record;

    /** Timestamp in ms up to which this dashboard has requested the machine's metrics. */
    long requestedUntil;
    /** True while a request for metrics is in flight. */
    boolean isBusy;
    final MetricLog log;
    /** Timestamp in ms at which the machine was assigned to this dashboard. */
    final long assignedAt;

    /** For each kind of rule, the revision of the rules that were last sent, or withheld because of a conflict. */
    final Map<RuleKind, Long> applied = new EnumMap<>(RuleKind.class);
    /**
     * The kinds of rules that are currently being sent to the machine. Newer rules of the same kind are held back until
     * the request completes. Otherwise they could arrive first and be overwritten by the older rules.
     */
    final Set<RuleKind> sending = EnumSet.noneOf(RuleKind.class);
    /** Timestamp in ms at which changed rules began waiting to be sent to the machine; 0 if none are waiting. */
    long rulesPendingSince;
    /**
     * True if this machine is known to still be running at its registered address. The evidence is a heartbeat or the
     * metrics fetched from that address. The address is verified again before changed Sentinel rules are sent, because
     * another app may be using the address by then.
     */
    boolean isRecognized;
    /** Time of the machine's last heartbeat in ms, as reported by Roster. */
    long heartbeat;
    /** Time at which {@code heartbeat} was last fetched from Roster. */
    long heartbeatAskedAt;
    /**
     * For each kind of rule, the last rules on this machine that Roster is known to have, usually a version of the rule
     * document. Replacing them loses nothing.
     */
    final Map<RuleKind, String> replaceable = new EnumMap<>(RuleKind.class);

    AssignedMachine(String key, JSONObject record, MetricLog log, long now) {
        this.key = key;
        this.record = record;
        this.log = log;
        this.assignedAt = now;
    }

    String app() {
        return record.getString("app");
    }

    String address() {
        return record.getString("id");
    }
}
