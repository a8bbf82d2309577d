package roster.sentinel.dashboard;

import com.alibaba.fastjson.JSONObject;
import java.util.List;
import java.util.stream.Collectors;
import roster.sentinel.RuleKind;
import roster.sentinel.RuleVariant;

/** An app's rule document of one kind and its variants, read from Roster in a single request. */
final class SavedRules {
    final RuleKind kind;
    final String app;
    /** The rule document, or null if there is none. */
    final Rules.Document document;
    final List<RuleVariant> variants;

    /** @param documents all documents of the app */
    SavedRules(RuleKind kind, String app, List<JSONObject> documents) {
        this.kind = kind;
        this.app = app;
        document = documents.stream().filter(each -> kind.document.equals(each.getString("name")))
            .findFirst().map(found -> new Rules.Document(kind, found)).orElse(null);
        variants = RuleVariant.among(kind, documents);
    }

    /** Returns the variants that wait for somebody's choice. */
    List<RuleVariant> unresolved() {
        return variants.stream().filter(variant -> !variant.isResolved).collect(Collectors.toList());
    }

    /** Returns the variant with these rules, or null if there is none. */
    RuleVariant variantWith(String rules) {
        return variants.stream().filter(variant -> RuleVariant.isSame(kind, variant.rules, rules))
            .findFirst().orElse(null);
    }

    /** Returns whether these rules are those of the rule document. */
    boolean isCurrent(String rules) {
        return document != null && RuleVariant.isSame(kind, document.text, rules);
    }

    /** Returns the revision of the rule document, or 0 if there is none. */
    long documentRevision() {
        return document == null ? 0 : document.revision;
    }

    /** Returns the revision of the last write to the rule document or to a variant. */
    long revision() {
        return variants.stream().mapToLong(variant -> variant.revision).reduce(documentRevision(), Math::max);
    }
}
