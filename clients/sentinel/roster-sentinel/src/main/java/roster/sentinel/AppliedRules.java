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
import java.util.stream.Stream;

/**
 * Compares the rules that are active in a service with a rule document in Roster. The two JSON strings can differ even
 * if the rules are the same: Sentinel reports rules in any order, fills in all defaults, and omits fields that its
 * version does not know.
 */
public final class AppliedRules {
    private AppliedRules() {
    }

    /**
     * Returns whether the rules in effect on a service are exactly the rules in {@code document}.
     *
     * @param document JSON that {@link RuleKind#parse} accepts
     * @param reported the service's response to {@link RuleKind#getCommand}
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
        if (kind == RuleKind.PARAM_FLOW) {
            // On the first call, Sentinel converts a negative index, which counts from the end, to a positive one.
            Set<String> converted = wanted.stream().filter(rule -> rule.getIntValue("paramIdx") < 0)
                .map(rule -> rule.getString("resource")).collect(Collectors.toSet());
            Stream.concat(wanted.stream(), applied.stream())
                .filter(rule -> converted.contains(rule.getString("resource")))
                .forEach(rule -> rule.remove("paramIdx"));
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

    /** Returns a rule with all defaults filled in, and with the fields that Sentinel ignores removed. */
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
        if (complete.containsKey("paramFlowItemList")) {
            complete.put("paramFlowItemList", new HashSet<>(complete.getJSONArray("paramFlowItemList")));
        }
        return complete;
    }

    /** Returns the lowest value of each limit in the system rules. Sentinel applies only these values. */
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
