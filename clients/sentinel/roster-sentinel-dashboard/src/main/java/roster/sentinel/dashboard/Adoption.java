package roster.sentinel.dashboard;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.io.IOException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import roster.client.Nodes;
import roster.sentinel.RuleKind;
import roster.sentinel.RuleVariant;

/**
 * Brings the rules that exist only on machines into Roster, without losing any. Each kind of rule of each app is
 * handled separately.
 *
 * <p>Every distinct list of rules is saved as a {@link RuleVariant}. The rule document is created only if the machines
 * agree, because services that read it from Roster apply it at once. Otherwise the variants stay unresolved, which is a
 * conflict, until somebody calls {@link #choose}.
 *
 * <p>All state is in Roster and all writes are conditional, so dashboards can race and restart. A variant is always
 * written before the rule document. Whoever sees the document therefore also sees that the machines are protected.
 */
final class Adoption {
    private static final Logger LOG = LoggerFactory.getLogger(Adoption.class);
    private static final int ATTEMPTS_MAX = 10;
    /** Maximum number of variants of one kind, so that a machine whose rules keep changing cannot fill the app. */
    private static final int VARIANTS_MAX = 100;
    /** Maximum number of addresses in a variant's document or in a message. */
    private static final int ADDRESSES_MAX = 20;
    /** Minimum time between two attempts to adopt the same rules. Every poll of a machine asks for an attempt. */
    private static final long PAUSE_MS = 5_000;
    /** Time after which a failure that has not recurred is no longer shown. Its machine is probably gone. */
    private static final long FAILURE_SHOWN_MS = 60_000;

    private final MachineClient client;
    private final Machines machines;
    private final Rules rules;
    /** The setting {@code roster.adopt-rules}. */
    private final boolean adoptRules;
    /** Makes the requests to Roster that polls cause, so that the poller's thread does not wait for them. */
    private final Executor background = Poller.daemon("roster-adoption");
    /** The earliest time in ms of the next attempt to adopt, by {@link #key}. */
    private final Map<String, Long> nextAttempt = new ConcurrentHashMap<>();
    /** The warnings that were logged, by {@link #key}. Every poll would repeat them otherwise. */
    private final Map<String, Set<String>> warnings = new ConcurrentHashMap<>();
    /** This dashboard's last attempt to save the machines' rules, if it failed, by {@link #key}. */
    private final Map<String, Failure> failures = new ConcurrentHashMap<>();

    private static final class Failure {
        final String message;
        final long time = System.currentTimeMillis();

        Failure(String message) {
            this.message = message;
        }
    }

    Adoption(MachineClient client, Machines machines, Rules rules, boolean adoptRules) {
        this.client = client;
        this.machines = machines;
        this.rules = rules;
        this.adoptRules = adoptRules;
    }

    private static String key(RuleKind kind, String app) {
        return Mirror.key(app, kind.document);
    }

    /** Returns whether a machine's rules must be read, and pass {@link RuleVariant#mayReplace}, to be replaced. */
    boolean protects(RuleKind kind, String app) {
        return adoptRules || !rules.knownVariants(kind, app).isEmpty();
    }

    /** Returns whether {@link #adopt} is due. An adoption that has begun continues without the setting. */
    boolean isDue(RuleKind kind, String app) {
        return rules.known(kind, app) == null
            && (adoptRules || rules.knownVariants(kind, app).stream().anyMatch(variant -> !variant.isResolved));
    }

    /** Returns the apps that have machines or documents, in alphabetical order. */
    Set<String> apps() {
        Set<String> apps = new TreeSet<>(machines.getAppNames());
        apps.addAll(rules.knownApps());
        return apps;
    }

    /** Returns why this dashboard's last attempt to save the machines' rules failed, or null if it did not. */
    String failure(RuleKind kind, String app) {
        Failure failure = failures.get(key(kind, app));
        return failure == null || System.currentTimeMillis() - failure.time > FAILURE_SHOWN_MS ? null : failure.message;
    }

    /** Reads the rules of all the app's machines, including those that other dashboards poll. */
    CompletableFuture<MachineRules> readMachines(RuleKind kind, String app) {
        return MachineRules.read(client, kind, machines.addresses(app));
    }

    /**
     * Saves the rules of the app's machines as variants, and creates the rule document if all machines have responded
     * and agree. Runs in the background. Only the poller's thread may call this method.
     */
    void adopt(RuleKind kind, String app) {
        if (System.currentTimeMillis() < nextAttempt.getOrDefault(key(kind, app), 0L)) {
            return;
        }
        nextAttempt.put(key(kind, app), Long.MAX_VALUE);
        readMachines(kind, app).thenAcceptAsync(found -> {
            try {
                adopt(kind, app, found);
                failures.remove(key(kind, app));
            } catch (IOException | RuntimeException e) {
                fail(kind, app, e);
            }
        }, background).whenComplete((done, failure) ->
            nextAttempt.put(key(kind, app), System.currentTimeMillis() + PAUSE_MS));
    }

    private void adopt(RuleKind kind, String app, MachineRules found) throws IOException {
        SavedRules saved = saveVariants(kind, app, found.byRules);
        if (saved.document != null) {
            return;
        }
        List<RuleVariant> candidates = candidates(saved, found);
        if (candidates.size() > 1) {
            openConflict(saved, candidates);
        } else if (!found.unread.isEmpty()) {
            warn(kind, app, "The " + kind.document + " rules of " + app + " are not adopted yet, because those on "
                + describe(found.unread) + " cannot be read; will retry. To go on without waiting, choose at "
                + page(app));
        } else if (candidates.size() == 1) {
            RuleVariant only = candidates.get(0);
            requireValid(kind, app, only.rules);
            String by = "adopted from " + describe(only.foundOn.subList(0, Math.min(1, only.foundOn.size())));
            setResolved(saved, only, true, by);
            if (rules.put(app, kind.document, only.rules, 0, by)) {
                LOG.info("Adopted the {} rules of {} from {}", kind.document, app, describe(only.foundOn));
            }
        }
    }

    /**
     * Handles a machine whose rules differ from the rule document and are not known to be replaceable. Unless they are
     * an earlier version of the document, saves them as a variant, which opens a conflict. Runs in the background.
     *
     * @return true if the rules turned out to be replaceable
     */
    CompletableFuture<Boolean> examine(RuleKind kind, String app, String address, String reported) {
        if (rules.knownVariants(kind, app).stream()
            .anyMatch(variant -> !variant.isResolved && RuleVariant.isSame(kind, variant.rules, reported))) {
            warn(kind, app, conflict(kind, app));
            return CompletableFuture.completedFuture(false);
        }
        return CompletableFuture.supplyAsync(() -> {
            try {
                String own = Entities.ofMachine(kind, reported).toJSONString();
                SavedRules saved =
                    saveVariants(kind, app, Collections.singletonMap(own, Collections.singletonList(address)));
                failures.remove(key(kind, app));
                RuleVariant variant = saved.variantWith(own);
                if (variant == null || variant.isResolved) {
                    return true;
                }
                warn(kind, app, conflict(kind, app));
            } catch (IOException | RuntimeException e) {
                fail(kind, app, e);
            }
            return false;
        }, background);
    }

    /**
     * Checks that a user may edit or restore an app's rules. If this creates the rule document, first saves the rules
     * of the machines, which it is going to replace.
     *
     * <p>A machine that cannot be read does not prevent the change, because rules are needed most when machines are
     * overloaded. It is protected instead.
     *
     * @return the machines' rules as JSON, or null if the rule document exists
     * @throws NotSaved if there is a conflict, or if the machines' rules cannot be saved
     */
    String prepareChange(RuleKind kind, String app, String by) {
        try {
            SavedRules saved = rules.saved(kind, app);
            if (saved.document == null) {
                MachineRules found = readMachines(kind, app).join();
                if (found.byRules.isEmpty() && found.withoutRules.isEmpty() && !found.unread.isEmpty()) {
                    throw new NotSaved("nothing was saved, because the current rules on " + describe(found.unread)
                        + " cannot be read. Try again when a machine responds.");
                }
                saved = saveVariants(kind, app, found.byRules);
                if (saved.document == null) {
                    return agreedRules(saved, found, by);
                }
            }
            if (!saved.unresolved().isEmpty()) {
                throw new NotSaved("nothing was saved. " + conflict(kind, app));
            }
            return null;
        } catch (IOException e) {
            throw new NotSaved("nothing was saved: " + e.getMessage());
        }
    }

    private String agreedRules(SavedRules saved, MachineRules found, String by) throws IOException {
        List<RuleVariant> candidates = candidates(saved, found);
        if (candidates.size() > 1) {
            openConflict(saved, candidates);
            throw new NotSaved("nothing was saved. " + conflict(saved.kind, saved.app));
        }
        if (candidates.size() == 1) {
            requireValid(saved.kind, saved.app, candidates.get(0).rules);
            setResolved(saved, candidates.get(0), true, by);
            return candidates.get(0).rules;
        }
        if (!found.unread.isEmpty()) {
            // Any variant protects the machines that could not be read.
            saveVariant(saved, "[]", found.withoutRules, true);
        }
        return "[]";
    }

    /**
     * Makes a variant the app's rules and resolves all variants, so that the machines that have them get the chosen
     * rules. The rules that the document had before are retained as a variant, too.
     *
     * @param number the variant's number, or 0 to keep the rule document as it is
     * @param seen   the {@link SavedRules#revision} that the user was shown
     */
    void choose(RuleKind kind, String app, int number, long seen, String by) {
        try {
            SavedRules saved = saveVariants(kind, app, readMachines(kind, app).join().byRules);
            String chosen = number == 0 && saved.document != null ? saved.document.text : saved.variants.stream()
                .filter(variant -> variant.number == number).map(variant -> variant.rules).findFirst().orElse(null);
            if (saved.revision() != seen || chosen == null) {
                throw changedSinceShown();
            }
            requireValid(kind, app, chosen);
            if (number != 0) {
                if (saved.document != null && saved.document.problem == null) {
                    saveVariant(saved, saved.document.text, Collections.emptyList(), true);
                }
                String author = by + " chose variant " + number;
                // A write whose response was lost is retried on the next node, and then fails its condition.
                if (!rules.put(app, kind.document, chosen, saved.documentRevision(), author)
                    && !rules.saved(kind, app).isCurrent(chosen)) {
                    throw changedSinceShown();
                }
            }
            // If the dashboard dies here, the conflict stays open and the user chooses again.
            for (RuleVariant variant : saved.unresolved()) {
                setResolved(saved, variant, true, by);
            }
            warnings.remove(key(kind, app));
            failures.remove(key(kind, app));
            LOG.info("{} chose {} for the {} rules of {}", by, number == 0 ? "the saved rules" : "variant " + number,
                kind.document, app);
        } catch (IOException e) {
            throw new NotSaved("the choice may not have been saved; reload the page to check. Cause: "
                + e.getMessage());
        }
    }

    private static NotSaved changedSinceShown() {
        return new NotSaved("nothing was replaced, because the rules or their variants have changed since the page was "
            + "loaded. Look at them again, then choose.");
    }

    /** Returns the variants from which the first rule document can come: unresolved ones, and those on machines. */
    private static List<RuleVariant> candidates(SavedRules saved, MachineRules found) {
        List<RuleVariant> candidates = saved.unresolved();
        for (String own : found.byRules.keySet()) {
            RuleVariant variant = saved.variantWith(own);
            if (variant != null && !candidates.contains(variant)) {
                candidates.add(variant);
            }
        }
        return candidates;
    }

    /** Marks all candidates as unresolved. Some are resolved if an earlier rule document was deleted or rejected. */
    private void openConflict(SavedRules saved, List<RuleVariant> candidates) throws IOException {
        for (RuleVariant variant : candidates) {
            setResolved(saved, variant, false, "sentinel-dashboard");
        }
        warn(saved.kind, saved.app, conflict(saved.kind, saved.app));
    }

    /**
     * Saves each list of rules as an unresolved variant, unless Roster has it as a variant or as a version of the rule
     * document. The caller reads the machines first. Otherwise a machine could have a version that is newer than the
     * one that this method reads.
     *
     * @param byRules lists of rules, with the addresses of the machines that have them
     * @return what Roster has afterwards
     * @throws NotSaved if Roster rejects a list; the others are saved nevertheless
     */
    private SavedRules saveVariants(RuleKind kind, String app, Map<String, List<String>> byRules) throws IOException {
        SavedRules saved = rules.saved(kind, app);
        NotSaved rejection = null;
        for (Map.Entry<String, List<String>> entry : byRules.entrySet()) {
            if (saved.variantWith(entry.getKey()) != null || isVersion(saved, entry.getKey())) {
                continue;
            }
            try {
                saved = saveVariant(saved, entry.getKey(), entry.getValue(), false);
            } catch (NotSaved e) {
                rejection = new NotSaved("the rules on " + describe(entry.getValue()) + " cannot be copied to Roster, "
                    + "so they are not replaced (" + e.reason + ")");
            }
        }
        if (rejection != null) {
            throw rejection;
        }
        return saved;
    }

    /** Returns whether a machine's rules are the current or an earlier version of the rule document. */
    private boolean isVersion(SavedRules saved, String own) {
        if (saved.document == null) {
            return false;
        }
        return saved.isCurrent(own) || rules.history(saved.app).stream().map(JSONObject.class::cast)
            .filter(event -> event.getString("id").equals(saved.kind.document))
            .filter(event -> event.getString("event").equals("put"))
            .map(event -> JSON.toJSONString(event.getJSONObject("value").get("value")))
            .anyMatch(version -> RuleVariant.isSame(saved.kind, version, own));
    }

    /**
     * Saves rules as the variant with the next number, unless a variant has them. If another dashboard takes that
     * number first, compares again, so that no two variants are the same.
     *
     * @return what Roster has afterwards
     */
    private SavedRules saveVariant(SavedRules before, String text, List<String> foundOn, boolean isResolved)
        throws IOException {
        List<String> addresses = new ArrayList<>(foundOn.subList(0, Math.min(foundOn.size(), ADDRESSES_MAX)));
        String value = RuleVariant.value(text, addresses, isResolved);
        SavedRules saved = before;
        for (int i = 0; i < ATTEMPTS_MAX; i++) {
            if (saved.variantWith(text) != null) {
                return saved;
            }
            if (saved.variants.size() >= VARIANTS_MAX) {
                throw new NotSaved("there are " + VARIANTS_MAX + " variants already. Delete the documents "
                    + saved.kind.document + "-variant-* of " + saved.app + " that you no longer need");
            }
            int number = saved.variants.stream().mapToInt(variant -> variant.number).max().orElse(0) + 1;
            boolean isSaved =
                rules.put(saved.app, RuleVariant.name(saved.kind, number), value, 0, "sentinel-dashboard");
            saved = rules.saved(saved.kind, saved.app);
            if (isSaved) {
                return saved;
            }
        }
        throw new NotSaved("others kept adding variants. Try again");
    }

    /** Changes a variant's state. Does nothing if somebody else has changed the variant meanwhile. */
    private void setResolved(SavedRules saved, RuleVariant variant, boolean isResolved, String by) throws IOException {
        if (variant.isResolved != isResolved) {
            rules.put(saved.app, RuleVariant.name(saved.kind, variant.number),
                RuleVariant.value(variant.rules, variant.foundOn, isResolved), variant.revision, by);
        }
    }

    private static void requireValid(RuleKind kind, String app, String text) {
        String problem = new Rules.Document(kind, app, text).problem;
        if (problem != null) {
            throw new NotSaved("these rules cannot become those of " + app + ": " + problem);
        }
    }

    private void fail(RuleKind kind, String app, Exception cause) {
        String message = "Cannot adopt the " + kind.document + " rules of " + app + ": "
            + (cause instanceof NotSaved ? ((NotSaved) cause).reason : cause.getMessage())
            + ". The machines keep their own rules; will retry. If a limit is exceeded, make the rules smaller or "
            + "delete documents of the app.";
        failures.put(key(kind, app), new Failure(message));
        warn(kind, app, message);
    }

    private void warn(RuleKind kind, String app, String message) {
        Set<String> logged = warnings.computeIfAbsent(key(kind, app), key -> ConcurrentHashMap.newKeySet());
        if (logged.size() >= VARIANTS_MAX) {
            logged.clear();
        }
        if (logged.add(message)) {
            LOG.warn(message);
        }
    }

    private static String conflict(RuleKind kind, String app) {
        return "The machines of " + app + " have different " + kind.document + " rules. Each keeps its own until you "
            + "choose which ones apply to all, at " + page(app);
    }

    private static String page(String app) {
        return "/roster.html?app=" + Nodes.encode(app);
    }

    private static String describe(List<String> addresses) {
        if (addresses.size() <= ADDRESSES_MAX) {
            return String.join(", ", addresses);
        }
        return String.join(", ", addresses.subList(0, ADDRESSES_MAX)) + " and " + (addresses.size() - ADDRESSES_MAX)
            + " more";
    }
}
