package roster.sentinel;

import com.alibaba.csp.sentinel.adapter.gateway.common.api.ApiPathPredicateItem;
import com.alibaba.csp.sentinel.adapter.gateway.common.rule.GatewayFlowRule;
import com.alibaba.csp.sentinel.slots.block.RuleConstant;
import com.alibaba.csp.sentinel.slots.block.authority.AuthorityRule;
import com.alibaba.csp.sentinel.slots.block.degrade.DegradeRule;
import com.alibaba.csp.sentinel.slots.block.flow.FlowRule;
import com.alibaba.csp.sentinel.slots.block.flow.param.ParamFlowRule;
import com.alibaba.csp.sentinel.slots.system.SystemRule;
import com.alibaba.csp.sentinel.util.StringUtil;
import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Collectors;

/**
 * Compares the rules that a service applies with a document. The texts differ even if the rules are the same: Sentinel
 * reports them in any order, with all defaults, and without the fields that its version does not know.
 */
public final class AppliedRules {
    private AppliedRules() {
    }

    /**
     * Returns whether a service applies the rules of a document, and no others.
     *
     * @param document a text that {@link RuleKind#parse} accepts
     * @param reported the service's answer to {@link RuleKind#getCommand}
     */
    public static boolean match(RuleKind kind, String document, String reported) {
        List<JSONObject> wanted = rules(document);
        List<JSONObject> applied = rules(reported);
        if (kind == RuleKind.SYSTEM) {
            return lowestLimits(wanted).equals(lowestLimits(applied));
        }
        if (kind == RuleKind.AUTHORITY) {
            // Sentinel applies only the first rule of each resource.
            Set<String> resources = new HashSet<>();
            wanted.removeIf(rule -> !resources.add(rule.getString("resource")));
        }
        Set<String> ignored = new HashSet<>(Collections.singleton("id"));
        for (JSONObject rule : applied) {
            // A field with a default is missing only if the service's Sentinel is too old to know it.
            complete(kind, rule).keySet().stream().filter(field -> !rule.containsKey(field)).forEach(ignored::add);
        }
        if (kind == RuleKind.PARAM_FLOW && wanted.stream().anyMatch(rule -> rule.getIntValue("paramIdx") < 0)) {
            // At the first call, Sentinel replaces an index that counts from the end by one from the start.
            ignored.add("paramIdx");
        }
        return comparable(kind, wanted, ignored).equals(comparable(kind, applied, ignored));
    }

    private static List<JSONObject> rules(String text) {
        return JSON.parseArray(text).stream().map(JSONObject.class::cast).collect(Collectors.toList());
    }

    private static Set<JSONObject> comparable(RuleKind kind, List<JSONObject> rules, Set<String> ignored) {
        Set<JSONObject> all = new HashSet<>();
        for (JSONObject rule : rules) {
            JSONObject complete = complete(kind, rule);
            complete.keySet().removeAll(ignored);
            all.add(complete);
        }
        return all;
    }

    /** Returns a rule with all defaults, and without the fields that mean nothing to Sentinel. */
    private static JSONObject complete(RuleKind kind, JSONObject rule) {
        if (kind == RuleKind.GATEWAY_API) {
            return new JSONObject().fluentPut("apiName", rule.getString("apiName")).fluentPut("predicateItems",
                rule.getJSONArray("predicateItems").stream()
                    .map(item -> as(ApiPathPredicateItem.class, item)).collect(Collectors.toSet()));
        }
        if (kind == RuleKind.GATEWAY_FLOW) {
            JSONObject complete = as(GatewayFlowRule.class, rule);
            if (complete.containsKey("paramItem")) {
                complete.getJSONObject("paramItem").remove("index"); // The gateway numbers the items itself.
            }
            return complete;
        }
        JSONObject complete = as(kind == RuleKind.FLOW ? FlowRule.class
            : kind == RuleKind.DEGRADE ? DegradeRule.class
            : kind == RuleKind.AUTHORITY ? AuthorityRule.class
            : ParamFlowRule.class, rule);
        if (StringUtil.isBlank(complete.getString("limitApp"))) {
            complete.put("limitApp", RuleConstant.LIMIT_APP_DEFAULT);
        }
        return complete;
    }

    /** Returns the limits of system rules, of which Sentinel keeps only the lowest of each sort. */
    private static Map<String, Double> lowestLimits(List<JSONObject> rules) {
        Map<String, Double> limits = new HashMap<>();
        for (JSONObject rule : rules) {
            as(SystemRule.class, rule).forEach((field, value) -> {
                double limit = value instanceof Number && !field.equals("id") ? ((Number) value).doubleValue() : -1;
                if (limit >= 0 && !(field.equals("highestCpuUsage") && limit > 1)) {
                    limits.merge(field, limit, Math::min);
                }
            });
        }
        return limits;
    }

    private static JSONObject as(Class<?> type, Object json) {
        return JSON.parseObject(JSON.toJSONString(JSON.parseObject(JSON.toJSONString(json), type)));
    }
}
