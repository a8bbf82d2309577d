package roster.sentinel;

import com.alibaba.csp.sentinel.adapter.gateway.common.rule.GatewayFlowRule;
import com.alibaba.csp.sentinel.adapter.gateway.common.rule.GatewayRuleManager;
import com.alibaba.csp.sentinel.slots.block.authority.AuthorityRule;
import com.alibaba.csp.sentinel.slots.block.authority.AuthorityRuleManager;
import com.alibaba.csp.sentinel.slots.block.degrade.DegradeRule;
import com.alibaba.csp.sentinel.slots.block.degrade.DegradeRuleManager;
import com.alibaba.csp.sentinel.slots.block.flow.FlowRule;
import com.alibaba.csp.sentinel.slots.block.flow.FlowRuleUtil;
import com.alibaba.csp.sentinel.slots.block.flow.param.ParamFlowRule;
import com.alibaba.csp.sentinel.slots.block.flow.param.ParamFlowRuleUtil;
import com.alibaba.csp.sentinel.slots.system.SystemRule;
import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONException;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.parser.Feature;
import java.util.LinkedHashMap;
import java.util.function.Predicate;

/**
 * The kinds of Sentinel rules. Roster stores one document for each app and kind of rule. The document is a JSON array
 * of rules, in the format that Sentinel for Java uses.
 */
public enum RuleKind {
    FLOW("flow", "getRules", "setRules",
        rule -> FlowRuleUtil.isValidRule(JSON.parseObject(rule, FlowRule.class)), "resource", "count"),
    DEGRADE("degrade", "getRules", "setRules",
        rule -> DegradeRuleManager.isValidRule(JSON.parseObject(rule, DegradeRule.class)),
        "resource", "count", "timeWindow"),
    SYSTEM("system", "getRules", "setRules", rule -> JSON.parseObject(rule, SystemRule.class) != null),
    AUTHORITY("authority", "getRules", "setRules",
        rule -> AuthorityRuleManager.isValidRule(JSON.parseObject(rule, AuthorityRule.class)), "resource", "limitApp"),
    PARAM_FLOW("param-flow", "getParamFlowRules", "setParamFlowRules",
        rule -> ParamFlowRuleUtil.isValidRule(JSON.parseObject(rule, ParamFlowRule.class)),
        "resource", "count", "paramIdx"),
    GATEWAY_FLOW("gw-flow", "gateway/getRules", "gateway/updateRules",
        rule -> GatewayRuleManager.isValidRule(JSON.parseObject(rule, GatewayFlowRule.class)), "resource", "count"),
    GATEWAY_API("gw-api-group", "gateway/getApiDefinitions", "gateway/updateApiDefinitions", rule -> true,
        "apiName", "predicateItems");

    /**
     * The name of the Roster document with the rules of this kind; equal to Spring Cloud Alibaba's {@code rule-type}.
     */
    public final String document;
    /**
     * The Sentinel command that reads these rules from a service. It is sent to the service's Sentinel command port.
     */
    public final String getCommand;
    /**
     * The Sentinel command that replaces these rules in a service. It is sent to the service's Sentinel command port.
     */
    public final String setCommand;
    /** Sentinel's own validity check for one rule. It takes the rule as a JSON string. */
    private final Predicate<String> validator;
    private final String[] requiredFields;

    RuleKind(String document, String getCommand, String setCommand, Predicate<String> validator,
             String... requiredFields) {
        this.document = document;
        this.getCommand = getCommand;
        this.setCommand = setCommand;
        this.validator = validator;
        this.requiredFields = requiredFields;
    }

    /** Looks up a rule kind by the name of the Roster document that stores its rules. Returns null if none matches. */
    public static RuleKind of(String document) {
        for (RuleKind kind : values()) {
            if (kind.document.equals(document)) {
                return kind;
            }
        }
        return null;
    }

    /**
     * Parses and validates the JSON of a rule document.
     *
     * <p>This method rejects invalid rules, because Sentinel would drop them. It also rejects rules that are missing
     * their {@code count}, because Sentinel would read the count as 0 and block every call.
     *
     * @throws IllegalArgumentException if Sentinel could not use the rules; the message names the rule and the field
     */
    public JSONArray parse(String text) {
        Object value;
        try {
            value = JSON.parse(text, Feature.OrderedField);
        } catch (JSONException e) {
            throw new IllegalArgumentException(document + " rules are not JSON: " + e.getMessage(), e);
        }
        if (!(value instanceof JSONArray)) {
            throw new IllegalArgumentException(document + " rules are not a JSON array: " + text);
        }
        JSONArray rules = (JSONArray) value;
        for (int i = 0; i < rules.size(); i++) {
            String rule = document + " rule " + (i + 1);
            if (!(rules.get(i) instanceof JSONObject)) {
                throw new IllegalArgumentException(rule + " is not a JSON object: " + rules.get(i));
            }
            for (String field : requiredFields) {
                check(rule, field, ((JSONObject) rules.get(i)).get(field));
            }
        }
        check(rules, this::isValid);
        return rules;
    }

    /**
     * Checks each rule.
     *
     * @throws IllegalArgumentException if a rule is not accepted; the message names the rule and the field
     */
    public void check(JSONArray rules, Predicate<JSONObject> accepts) {
        for (int i = 0; i < rules.size(); i++) {
            JSONObject rule = rules.getJSONObject(i);
            if (!isAccepted(rule, accepts)) {
                throw new IllegalArgumentException(document + " rule " + (i + 1) + explain(rule, accepts));
            }
        }
    }

    private static boolean isAccepted(JSONObject rule, Predicate<JSONObject> accepts) {
        try {
            return accepts.test(rule);
        } catch (RuntimeException e) {
            return false;
        }
    }

    /**
     * Explains why a rule was rejected. Finds the faulty field by trial and error: first tries adding {@code
     * refResource}, then tries removing one field at a time, until the rule is accepted.
     */
    private static String explain(JSONObject rule, Predicate<JSONObject> accepts) {
        if (isAccepted(copy(rule).fluentPut("refResource", "x"), accepts)) {
            return " has no \"refResource\", which its \"strategy\" needs";
        }
        return rule.keySet().stream().filter(field -> isAccepted(copy(rule).fluentRemove(field), accepts))
            .map(field -> ": \"" + field + "\" cannot be " + rule.get(field)).findFirst()
            .orElse(": several fields have wrong values");
    }

    private static JSONObject copy(JSONObject rule) {
        return new JSONObject(new LinkedHashMap<>(rule));
    }

    /**
     * Returns whether Sentinel would apply a rule. Returns true if Sentinel's validation class or method for the rule
     * is not on the class path.
     */
    private boolean isValid(JSONObject rule) {
        try {
            return validator.test(rule.toJSONString());
        } catch (LinkageError e) {
            return true;
        }
    }

    private static void check(String rule, String field, Object value) {
        if (field.equals("predicateItems") && value != null && !(value instanceof JSONArray)) {
            throw new IllegalArgumentException(rule + ": \"" + field + "\" must be an array, not " + value);
        }
        boolean isNumber = field.equals("count") || field.equals("timeWindow");
        if (value == null || value.toString().trim().isEmpty()) {
            throw new IllegalArgumentException(rule + " has no \"" + field + "\"");
        }
        if (isNumber && !(value instanceof Number && ((Number) value).doubleValue() >= 0)) {
            throw new IllegalArgumentException(
                rule + ": \"" + field + "\" must be a non-negative number, not " + value);
        }
    }
}
