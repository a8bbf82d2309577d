package roster.sentinel.dashboard;

import com.alibaba.fastjson.JSONObject;
import java.util.EnumMap;
import java.util.EnumSet;
import java.util.Map;
import java.util.Set;
import roster.sentinel.RuleKind;

/** A machine that is assigned to this dashboard. Only the poller's thread uses it. */
final class Assigned {
    /** The machine's key, as returned by {@link Mirror#key}. */
    final String key;
    /** The machine's record in Roster. */
    JSONObject record;

    /** Timestamp in ms up to which this dashboard has requested the machine's metrics. */
    long asked;
    /** True while a request for metrics is in flight. */
    boolean isBusy;
    final MetricLog log;
    /** Timestamp in ms at which the machine was assigned to this dashboard. */
    final long assignedAt;

    /** For each kind of rule, the revision of the rules that were last sent to the machine. */
    final Map<RuleKind, Long> applied = new EnumMap<>(RuleKind.class);
    /**
     * Kinds of rules with a request to the machine in flight. Newer rules of the same kind wait for that request,
     * because they could otherwise overtake it and be overwritten by the older rules.
     */
    final Set<RuleKind> sending = EnumSet.noneOf(RuleKind.class);
    /** Timestamp in ms at which changed rules began waiting to be sent to the machine; 0 if none are waiting. */
    long rulesWait;
    /**
     * True once a heartbeat or the machine's metric log has confirmed that the address still belongs to this machine.
     * Changed rules wait for a fresh confirmation, because another app may have taken over the address.
     */
    boolean isRecognized;
    /**
     * Timestamp in ms of the machine's last heartbeat, as fetched from Roster at {@link #heartbeatAskedAt}.
     */
    long heartbeat;
    long heartbeatAskedAt;
    /** True once the rules that the machine already had have been passed to {@link Rules#adopt}. */
    boolean isAdopted;

    Assigned(String key, JSONObject record, MetricLog log, long now) {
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
