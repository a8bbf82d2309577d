package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.dashboard.auth.AuthAction;
import com.alibaba.csp.sentinel.dashboard.auth.AuthService.PrivilegeType;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import java.io.IOException;
import java.util.EnumMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import org.springframework.http.MediaType;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;
import roster.sentinel.RuleKind;
import roster.sentinel.RuleVariant;

/** Serves the variants of an app's rules to the page {@code /roster.html}, and takes the user's choice. */
@RestController
class VariantController {
    private final Rules rules;
    private final Adoption adoption;

    VariantController(Rules rules, Adoption adoption) {
        this.rules = rules;
        this.adoption = adoption;
    }

    /** Lists the apps and kinds of rules that wait for a choice, or that this dashboard has failed to save. */
    @GetMapping(path = "/roster/conflicts", produces = MediaType.APPLICATION_JSON_VALUE)
    String conflicts() {
        JSONArray conflicts = new JSONArray();
        for (String app : adoption.apps()) {
            for (RuleKind kind : RuleKind.values()) {
                if (adoption.failure(kind, app) != null
                    || rules.knownVariants(kind, app).stream().anyMatch(variant -> !variant.isResolved)) {
                    conflicts.add(new JSONObject().fluentPut("app", app).fluentPut("kind", kind.document));
                }
            }
        }
        return HistoryController.success(conflicts);
    }

    /** Lists an app's variants for each kind of rule, with the machines that have them now. */
    @AuthAction(PrivilegeType.READ_RULE)
    @GetMapping(path = "/roster/variants", produces = MediaType.APPLICATION_JSON_VALUE)
    String variants(@RequestParam String app) {
        try {
            List<JSONObject> documents = rules.documents(app);
            Map<RuleKind, CompletableFuture<MachineRules>> reads = new EnumMap<>(RuleKind.class);
            for (RuleKind kind : RuleKind.values()) {
                if (!RuleVariant.among(kind, documents).isEmpty() || adoption.failure(kind, app) != null) {
                    reads.put(kind, adoption.readMachines(kind, app));
                }
            }
            JSONArray kinds = new JSONArray();
            reads.forEach((kind, read) -> kinds.add(describe(new SavedRules(kind, app, documents), read.join())));
            return HistoryController.success(kinds);
        } catch (IOException e) {
            throw new NotSaved("the variants cannot be read now: " + e.getMessage());
        }
    }

    private JSONObject describe(SavedRules saved, MachineRules found) {
        JSONArray variants = new JSONArray();
        for (RuleVariant variant : saved.variants) {
            variants.add(describe(new Rules.Document(saved.kind, saved.app, variant.rules), found)
                .fluentPut("number", variant.number)
                .fluentPut("resolved", variant.isResolved)
                .fluentPut("found_on", variant.foundOn)
                .fluentPut("is_current", saved.isCurrent(variant.rules)));
        }
        JSONArray unsaved = new JSONArray();
        found.byRules.forEach((own, addresses) -> {
            if (!saved.isCurrent(own) && saved.variantWith(own) == null) {
                unsaved.add(new JSONObject().fluentPut("rules", own).fluentPut("machines", addresses));
            }
        });
        return new JSONObject()
            .fluentPut("kind", saved.kind.document)
            .fluentPut("revision", String.valueOf(saved.revision()))
            .fluentPut("current", saved.document == null ? null : describe(saved.document, found))
            .fluentPut("variants", variants)
            .fluentPut("unsaved", unsaved)
            .fluentPut("without_rules", found.withoutRules)
            .fluentPut("unread", found.unread)
            .fluentPut("failure", adoption.failure(saved.kind, saved.app));
    }

    private static JSONObject describe(Rules.Document document, MachineRules found) {
        return new JSONObject()
            .fluentPut("rules", document.text)
            .fluentPut("problem", document.problem)
            .fluentPut("machines", found.having(document.kind, document.text));
    }

    /** Makes a variant the rules of all the app's machines; see {@link Adoption#choose}. */
    @AuthAction(PrivilegeType.WRITE_RULE)
    @PostMapping(path = "/roster/choose", produces = MediaType.APPLICATION_JSON_VALUE)
    String choose(@RequestParam String app, @RequestParam String kind, @RequestParam int variant,
                  @RequestParam long revision) {
        RuleKind of = RuleKind.of(kind);
        if (of == null) {
            throw new NotSaved("nothing was replaced: " + kind + " is not a kind of rule.");
        }
        adoption.choose(of, app, variant, revision, RuleInterceptor.user());
        return HistoryController.success(null);
    }
}
