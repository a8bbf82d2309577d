package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.command.CommandConstants;
import java.util.Collection;
import java.util.EnumMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Executor;
import java.util.stream.Collectors;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import roster.sentinel.AppliedRules;
import roster.sentinel.RuleKind;

/**
 * Delivers each app's rules to the machines that are assigned to this dashboard.
 *
 * <p>A machine's command port does not report its app, and another app may have taken over the address. To avoid
 * sending rules to the wrong app, a machine gets them only right after it has registered or sent a heartbeat, or after
 * its {@link MetricLog} has proved its identity.
 */
final class RuleDelivery {
    private static final Logger LOG = LoggerFactory.getLogger(RuleDelivery.class);
    /** Time after a registration during which the address is assumed to still belong to the registered app. */
    private static final long NEW_MS = 2_000;
    /** Maximum age of a heartbeat that proves a machine's identity. No other app takes over an address so quickly. */
    private static final long JUST_NOW_MS = 1_000;
    /**
     * Tolerance within which two reported times count as the same heartbeat. The leader recomputes a heartbeat's time
     * for each request, so the reported value varies slightly.
     */
    private static final long SAME_MS = 500;

    private final MachineClient client;
    private final Machines machines;
    private final Rules rules;
    /** The thread of the {@link Poller}. Only this thread may use the {@link Assigned} objects. */
    private final Executor thread;
    private final boolean adoptRules;

    RuleDelivery(MachineClient client, Machines machines, Rules rules, Executor thread, boolean adoptRules) {
        this.client = client;
        this.machines = machines;
        this.rules = rules;
        this.thread = thread;
        this.adoptRules = adoptRules;
    }

    /** Sends the machine all rules that have changed since it last got them. */
    void deliver(Assigned machine, long now) {
        Map<RuleKind, Rules.Document> changed = new EnumMap<>(RuleKind.class);
        for (RuleKind kind : RuleKind.values()) {
            Rules.Document document = rules.known(kind, machine.app());
            if (document != null && document.problem == null
                && !Long.valueOf(document.revision).equals(machine.applied.get(kind))) {
                changed.put(kind, document);
            }
        }
        if (changed.isEmpty()) {
            machine.rulesWait = 0;
            return;
        }
        if (machine.rulesWait == 0) {
            machine.rulesWait = now;
            machine.isRecognized = false;
            recognize(machine);
        }
        if (machine.isRecognized || Machines.registeredAt(machine.record) > machine.rulesWait - NEW_MS) {
            changed.forEach((kind, document) -> send(machine, kind, document));
        }
    }

    /** Returns the apps whose machines need a heartbeat before they get their rules. */
    Set<String> waitingApps(Collection<Assigned> machines) {
        return machines.stream()
            .filter(machine -> machine.rulesWait != 0 && !machine.isRecognized)
            .map(Assigned::app).collect(Collectors.toSet());
    }

    /**
     * Records the time of a machine's last heartbeat, as a node reported it; 0 if unknown. If the time has advanced
     * since a query less than {@link #JUST_NOW_MS} ago, the machine must still be at its address, so this delivers its
     * rules.
     *
     * @param askedAt time in ms at which a node was asked for the heartbeat
     */
    void recordHeartbeat(Assigned machine, long heartbeat, long askedAt, long now) {
        boolean isNew = machine.heartbeat != 0 && heartbeat > machine.heartbeat + SAME_MS;
        if (isNew && now - machine.heartbeatAskedAt < JUST_NOW_MS) {
            machine.isRecognized = true;
            deliver(machine, now);
        }
        machine.heartbeat = heartbeat;
        machine.heartbeatAskedAt = askedAt;
    }

    /**
     * Follows up on a successful metrics request: checks whether the machine has lost its rules in a restart. If {@code
     * roster.adopt-rules} is set, also copies the machine's existing rules into Roster.
     */
    void check(Assigned machine) {
        machine.isRecognized |= machine.log.provesIdentity();
        compare(machine);
        if (adoptRules && !machine.isAdopted && machines.lastHeartbeat(machine) > machine.assignedAt) {
            machine.isAdopted = true;
            adopt(machine);
        }
    }

    private void recognize(Assigned machine) {
        if (!machine.log.provesIdentity()) {
            return;
        }
        String line = machine.log.line;
        long second = machine.log.second();
        client.metrics(machine.address(), second, second + 999).whenCompleteAsync((body, failure) -> {
            long now = System.currentTimeMillis();
            machine.isRecognized |=
                failure == null && MetricLog.contains(Poller.parse(body, second, second + 1000), line);
            deliver(machine, now);
        }, thread);
    }

    private void send(Assigned machine, RuleKind kind, Rules.Document document) {
        if (!machine.sending.add(kind)) {
            return;
        }
        machine.applied.put(kind, document.revision);
        client.setRules(machine.address(), kind, document.text).whenCompleteAsync((done, failure) -> {
            machine.sending.remove(kind);
            if (failure == null) {
                return;
            }
            if (failure.getMessage().contains(CommandConstants.MSG_UNKNOWN_COMMAND_PREFIX)) {
                LOG.info("{} of {} has no Sentinel module for {} rules", machine.address(), machine.app(),
                    kind.document);
                return;
            }
            LOG.warn("{} rules not applied by {} of {}, repeated after its next heartbeat: {}", kind.document,
                machine.address(), machine.app(), failure.toString());
            machine.applied.remove(kind);
            machine.rulesWait = System.currentTimeMillis() + NEW_MS;
            machine.isRecognized = false;
        }, thread);
    }

    /**
     * Has those rules delivered again that differ from their document. This also detects a restart, which most of
     * Sentinel's transports do not report, and after which a machine has no rules or those of its own code.
     */
    private void compare(Assigned machine) {
        machine.applied.forEach((kind, revision) -> {
            Rules.Document document = rules.known(kind, machine.app());
            if (document == null || document.revision != revision || machine.sending.contains(kind)) {
                return;
            }
            client.rules(machine.address(), kind).thenAcceptAsync(text -> {
                if (!AppliedRules.match(kind, document.text, text)) {
                    machine.applied.remove(kind, document.revision);
                }
            }, thread);
        });
    }

    /** Saves the machine's rules in Roster, for each kind for which the app has no document yet. */
    private void adopt(Assigned machine) {
        for (RuleKind kind : RuleKind.values()) {
            client.rules(machine.address(), kind).thenAcceptAsync(
                text -> rules.adopt(kind, machine.app(), text, machine.address()));
        }
    }
}
