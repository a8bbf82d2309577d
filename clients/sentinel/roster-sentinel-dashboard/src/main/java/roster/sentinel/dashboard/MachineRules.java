package roster.sentinel.dashboard;

import java.util.ArrayList;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import roster.sentinel.RuleKind;
import roster.sentinel.RuleVariant;

/** The rules of one kind that an app's machines reported when they were all asked. */
final class MachineRules {
    /** Each distinct list of rules as JSON, with the addresses of the machines that have it. No list is empty. */
    final Map<String, List<String>> byRules = new LinkedHashMap<>();
    final List<String> withoutRules = new ArrayList<>();
    /** Addresses of the machines whose rules could not be read. */
    final List<String> unread = new ArrayList<>();

    private MachineRules() {
    }

    /** Asks all the machines at once. The result does not fail if some of them do. */
    static CompletableFuture<MachineRules> read(MachineClient client, RuleKind kind, Collection<String> addresses) {
        Map<String, CompletableFuture<String>> responses = new TreeMap<>();
        for (String address : addresses) {
            // Start from a future, so that an address that is not a valid URL fails like any other read.
            responses.put(address, CompletableFuture.completedFuture(address)
                .thenCompose(same -> client.rulesOrNone(address, kind))
                .thenApply(text -> Entities.ofMachine(kind, text).toJSONString())
                .exceptionally(failure -> null));
        }
        return CompletableFuture.allOf(responses.values().toArray(new CompletableFuture<?>[0])).thenApplyAsync(done -> {
            MachineRules found = new MachineRules();
            responses.forEach((address, response) -> found.add(kind, address, response.join()));
            return found;
        });
    }

    private void add(RuleKind kind, String address, String rules) {
        if (rules == null) {
            unread.add(address);
        } else if (rules.equals("[]")) {
            withoutRules.add(address);
        } else {
            String same = byRules.keySet().stream()
                .filter(other -> RuleVariant.isSame(kind, other, rules)).findFirst().orElse(rules);
            byRules.computeIfAbsent(same, key -> new ArrayList<>()).add(address);
        }
    }

    /** Returns the addresses of the machines that have the given rules. */
    List<String> having(RuleKind kind, String saved) {
        List<String> addresses = new ArrayList<>();
        byRules.forEach((rules, machines) -> {
            if (RuleVariant.isSame(kind, saved, rules)) {
                addresses.addAll(machines);
            }
        });
        return addresses;
    }
}
