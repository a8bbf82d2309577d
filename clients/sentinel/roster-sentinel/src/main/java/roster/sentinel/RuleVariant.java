package roster.sentinel;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * A saved copy of the rules of one kind that a dashboard found on some of an app's machines. Each variant is a document
 * of the app, with a name such as {@code flow-variant-2}.
 *
 * <p>As long as an app has a variant of some kind, the dashboards and {@code RosterRules} replace a machine's rules of
 * that kind only if {@link #mayReplace} allows it.
 */
public final class RuleVariant {
    private static final Pattern NAME = Pattern.compile("(.+)-variant-([1-9][0-9]{0,8})");

    public final int number;
    public final long revision;
    /** The rules, as a JSON array. */
    public final String rules;
    /** Addresses of machines that had these rules when the variant was saved. */
    public final List<String> foundOn = new ArrayList<>();
    /** True if these rules may be replaced, because they were adopted or because somebody has seen them and chosen. */
    public final boolean isResolved;

    private RuleVariant(int number, long revision, JSONObject value) {
        this.number = number;
        this.revision = revision;
        rules = JSON.toJSONString(value.get("rules"));
        if (value.get("found_on") instanceof JSONArray) {
            value.getJSONArray("found_on").forEach(address -> foundOn.add(String.valueOf(address)));
        }
        isResolved = Boolean.TRUE.equals(value.get("resolved"));
    }

    /** Returns the variants of one kind among an app's documents, ordered by their numbers. */
    public static List<RuleVariant> among(RuleKind kind, Collection<?> documents) {
        List<RuleVariant> variants = new ArrayList<>();
        for (Object item : documents) {
            JSONObject document = (JSONObject) item;
            Matcher name = NAME.matcher(document.getString("name"));
            if (name.matches() && name.group(1).equals(kind.document) && document.get("value") instanceof JSONObject) {
                int number = Integer.parseInt(name.group(2));
                long revision = document.getLongValue("revision");
                variants.add(new RuleVariant(number, revision, document.getJSONObject("value")));
            }
        }
        variants.sort(Comparator.comparingInt(variant -> variant.number));
        return variants;
    }

    /** Returns the name of a variant's document. */
    public static String name(RuleKind kind, int number) {
        return kind.document + "-variant-" + number;
    }

    /** Returns the JSON of a variant's document. */
    public static String value(String rules, List<String> foundOn, boolean isResolved) {
        return "{\"resolved\":" + isResolved + ",\"found_on\":" + JSON.toJSONString(foundOn) + ",\"rules\":" + rules
            + "}";
    }

    /**
     * Returns whether a machine's rules can be replaced without loss. That is the case if it has none, or if they are a
     * resolved variant or a version of the app's rule document.
     *
     * @param reported the machine's response to {@link RuleKind#getCommand}
     * @param versions versions of the app's rule document; null elements are ignored
     */
    public static boolean mayReplace(RuleKind kind, String reported, List<RuleVariant> variants, String... versions) {
        for (String version : versions) {
            if (version != null && isSame(kind, version, reported)) {
                return true;
            }
        }
        return JSON.parseArray(reported).isEmpty()
            || variants.stream().anyMatch(variant -> variant.isResolved && isSame(kind, variant.rules, reported));
    }

    /** Like {@link AppliedRules#match}, but compares the JSON itself if an argument is not a list of valid rules. */
    public static boolean isSame(RuleKind kind, String saved, String reported) {
        try {
            return AppliedRules.match(kind, saved, reported);
        } catch (RuntimeException e) {
            return Objects.equals(JSON.parse(saved), JSON.parse(reported));
        }
    }
}
