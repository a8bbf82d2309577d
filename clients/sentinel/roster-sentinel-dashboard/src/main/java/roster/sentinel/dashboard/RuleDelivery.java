package roster.sentinel.dashboard;

import java.util.Collection;
import java.util.EnumMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.stream.Collectors;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import roster.sentinel.AppliedRules;
import roster.sentinel.RuleKind;
import roster.sentinel.RuleVariant;

/**
 * Delivers each app's rules to the machines that are assigned to this dashboard.
 *
 * <p>Another app may have taken over a machine's address, and the machine's command port does not report which app is
 * running there. To avoid sending rules to the wrong app, this class sends them only when the machine's identity is
 * certain. That is the case right after the machine has registered or sent a heartbeat. It is also the case when a
 * metrics response contains a log line that was read from the same machine earlier (see {@link MetricLog}).
 */
final class RuleDelivery {
    private static final Logger LOG = LoggerFactory.getLogger(RuleDelivery.class);
    /**
     * How long a machine counts as newly registered. During this time, the dashboard assumes that no other app has
     * taken over the machine's address.
     */
    private static final long NEW_MS = 2_000;
    /**
     * How long after a heartbeat the dashboard assumes that the machine is still running at its address. Another app
     * cannot take over the address within such a short time.
     */
    private static final long JUST_NOW_MS = 1_000;
    /**
     * A heartbeat counts as new only if its timestamp is more than this much later than the previous one. The leader
     * recomputes the timestamp on every query, so the timestamp of the same heartbeat can vary slightly.
     */
    private static final long SAME_MS = 500;

    private final MachineClient client;
    private final Machines machines;
    private final Rules rules;
    private final Adoption adoption;
    /** The thread of the {@link Poller}. Only this thread may use the {@link AssignedMachine} objects. */
    private final Executor thread;

    RuleDelivery(MachineClient client, Machines machines, Rules rules, Adoption adoption, Executor thread) {
        this.client = client;
        this.machines = machines;
        this.rules = rules;
        this.adoption = adoption;
        this.thread = thread;
    }

    /** Sends the machine all rules that have changed since it last got them. */
    void deliver(AssignedMachine machine, long now) {
        Map<RuleKind, Rules.Document> changed = new EnumMap<>(RuleKind.class);
        for (RuleKind kind : RuleKind.values()) {
            Rules.Document document = rules.known(kind, machine.app());
            if (document != null && document.problem == null
                && !Long.valueOf(document.revision).equals(machine.applied.get(kind))) {
                changed.put(kind, document);
            }
        }
        if (changed.isEmpty()) {
            machine.rulesPendingSince = 0;
            return;
        }
        if (machine.rulesPendingSince == 0) {
            machine.rulesPendingSince = now;
            machine.isRecognized = false;
            recognize(machine);
        }
        if (machine.isRecognized || Machines.registeredAt(machine.record) > machine.rulesPendingSince - NEW_MS) {
            changed.forEach((kind, document) -> send(machine, kind, document));
        }
    }

    /**
     * Returns the apps that have a machine with undelivered rules. Includes only machines that must first prove their
     * identity by sending a new heartbeat.
     */
    Set<String> waitingApps(Collection<AssignedMachine> machines) {
        return machines.stream()
            .filter(machine -> machine.rulesPendingSince != 0 && !machine.isRecognized)
            .map(AssignedMachine::app).collect(Collectors.toSet());
    }

    /**
     * Records the time of a machine's last heartbeat, which the caller has fetched from a Roster node.
     *
     * <p>Also delivers the machine's rules if the machine is known to be still running at its address. That requires
     * two things: the heartbeat is newer than the one fetched previously, and the previous fetch was less than
     * {@link #JUST_NOW_MS} ago.
     *
     * @param heartbeat time of the last heartbeat, or 0 if unknown
     * @param askedAt time in ms at which a node was asked for the heartbeat
     */
    void recordHeartbeat(AssignedMachine machine, long heartbeat, long askedAt, long now) {
        boolean isNew = machine.heartbeat != 0 && heartbeat > machine.heartbeat + SAME_MS;
        if (isNew && now - machine.heartbeatAskedAt < JUST_NOW_MS) {
            machine.isRecognized = true;
            deliver(machine, now);
        }
        machine.heartbeat = heartbeat;
        machine.heartbeatAskedAt = askedAt;
    }

    /**
     * Checks whether a Sentinel client has restarted and lost its Sentinel rules. Called after the client's metrics
     * have been fetched successfully. Also starts the adoption of the client's own rules, if that is due.
     */
    void check(AssignedMachine machine) {
        machine.isRecognized |= machine.log.provesIdentity();
        compare(machine);
        if (machines.lastHeartbeat(machine) > machine.assignedAt) {
            adopt(machine);
        }
    }

    private void recognize(AssignedMachine machine) {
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

    private void send(AssignedMachine machine, RuleKind kind, Rules.Document document) {
        if (!machine.sending.add(kind)) {
            return;
        }
        machine.applied.put(kind, document.revision);
        CompletableFuture<Void> request = adoption.protects(kind, machine.app())
            ? client.rules(machine.address(), kind)
                .thenComposeAsync(reported -> replaceWithoutLoss(machine, document, reported), thread)
            : replace(machine, document);
        request.whenCompleteAsync((done, failure) -> {
            machine.sending.remove(kind);
            if (failure == null) {
                return;
            }
            if (MachineClient.isUnknownCommand(failure)) {
                LOG.info("{} of {} has no Sentinel module for {} rules", machine.address(), machine.app(),
                    kind.document);
                return;
            }
            LOG.warn("Cannot apply {} rules on {} of {}; will retry after its next heartbeat: {}", kind.document,
                machine.address(), machine.app(), failure.toString());
            machine.applied.remove(kind);
            machine.rulesPendingSince = System.currentTimeMillis() + NEW_MS;
            machine.isRecognized = false;
        }, thread);
    }

    private CompletableFuture<Void> replace(AssignedMachine machine, Rules.Document document) {
        return client.setRules(machine.address(), document.kind, document.text)
            .thenRunAsync(() -> machine.replaceable.put(document.kind, document.text), thread);
    }

    /**
     * Replaces the rules that the machine has just reported, if nothing is lost by that. Otherwise leaves the machine
     * alone. {@link #compare} then finds the difference after each poll, which leads here again.
     */
    private CompletableFuture<Void> replaceWithoutLoss(AssignedMachine machine, Rules.Document document,
                                                       String reported) {
        RuleKind kind = document.kind;
        if (RuleVariant.mayReplace(
            kind, reported, rules.knownVariants(kind, machine.app()), document.text, machine.replaceable.get(kind))) {
            return replace(machine, document);
        }
        // Do not send the rules right after this step. It can take so long that the machine must be read again.
        return adoption.examine(kind, machine.app(), machine.address(), reported).thenAcceptAsync(isReplaceable -> {
            if (isReplaceable) {
                machine.replaceable.put(kind, reported);
                machine.applied.remove(kind, document.revision);
            }
        }, thread);
    }

    /**
     * Compares the machine's rules with the documents in Roster, and schedules redelivery of any rules that differ.
     * This also detects restarts, which most of Sentinel's transports do not report. After a restart, a machine has
     * either no rules or only the rules that its own code sets.
     */
    private void compare(AssignedMachine machine) {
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

    /** Starts the adoption of each kind of rule that the machine has, and for which the app has no document yet. */
    private void adopt(AssignedMachine machine) {
        for (RuleKind kind : RuleKind.values()) {
            if (!adoption.isDue(kind, machine.app())) {
                continue;
            }
            client.rules(machine.address(), kind).thenAcceptAsync(reported -> {
                if (!Entities.ofMachine(kind, reported).isEmpty()) {
                    adoption.adopt(kind, machine.app());
                }
            }, thread);
        }
    }
}
