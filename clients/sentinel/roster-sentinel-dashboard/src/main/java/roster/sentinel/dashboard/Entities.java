package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.adapter.gateway.common.rule.GatewayFlowRule;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.gateway.ApiDefinitionEntity;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.gateway.GatewayFlowRuleEntity;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.rule.AuthorityRuleEntity;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.rule.DegradeRuleEntity;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.rule.FlowRuleEntity;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.rule.ParamFlowRuleEntity;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.rule.RuleEntity;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.rule.SystemRuleEntity;
import com.alibaba.csp.sentinel.slots.block.authority.AuthorityRule;
import com.alibaba.csp.sentinel.slots.block.degrade.DegradeRule;
import com.alibaba.csp.sentinel.slots.block.flow.FlowRule;
import com.alibaba.csp.sentinel.slots.block.flow.param.ParamFlowRule;
import com.alibaba.csp.sentinel.slots.system.SystemRule;
import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.serializer.SerializerFeature;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ThreadLocalRandom;
import roster.sentinel.RuleKind;

/** Converts Sentinel rules between the JSON in Roster's documents and the dashboard's {@link RuleEntity} objects. */
final class Entities {
    /** The largest id. JavaScript cannot represent larger integers exactly. */
    private static final long ID_MAX = (1L << 53) - 1;
    /** Maps the name of each list in a rule to the field that identifies the list's items. */
    private static final Map<String, String> ITEM_NAMES = new HashMap<>();

    static {
        ITEM_NAMES.put("paramFlowItemList", "object");
        ITEM_NAMES.put("predicateItems", "pattern");
    }

    private Entities() {
    }

    static RuleEntity read(RuleKind kind, String app, String ip, Integer port, JSONObject rule) {
        String json = rule.toJSONString();
        switch (kind) {
            case FLOW:
                return FlowRuleEntity.fromFlowRule(app, ip, port, JSON.parseObject(json, FlowRule.class));
            case DEGRADE:
                return DegradeRuleEntity.fromDegradeRule(app, ip, port, JSON.parseObject(json, DegradeRule.class));
            case SYSTEM:
                return SystemRuleEntity.fromSystemRule(app, ip, port, JSON.parseObject(json, SystemRule.class));
            case AUTHORITY:
                return AuthorityRuleEntity.fromAuthorityRule(
                    app, ip, port, JSON.parseObject(json, AuthorityRule.class));
            case PARAM_FLOW:
                return ParamFlowRuleEntity.fromParamFlowRule(
                    app, ip, port, JSON.parseObject(json, ParamFlowRule.class));
            case GATEWAY_FLOW:
                return GatewayFlowRuleEntity.fromGatewayFlowRule(
                    app, ip, port, JSON.parseObject(json, GatewayFlowRule.class));
            case GATEWAY_API:
                ApiDefinitionEntity api = JSON.parseObject(json, ApiDefinitionEntity.class);
                api.setApp(app);
                api.setIp(ip);
                api.setPort(port);
                return api;
            default:
                throw new IllegalArgumentException(kind.toString());
        }
    }

    static JSONObject write(RuleKind kind, RuleEntity entity) {
        Object rule = kind == RuleKind.GATEWAY_FLOW ? ((GatewayFlowRuleEntity) entity).toGatewayFlowRule()
            : kind == RuleKind.GATEWAY_API ? ((ApiDefinitionEntity) entity).toApiDefinition()
            : entity.toRule();
        JSONObject json = JSON.parseObject(JSON.toJSONString(rule, SerializerFeature.MapSortField));
        json.remove("id");
        addThreshold(kind, json);
        return json;
    }

    /**
     * Parses the rules that a machine reports, so that they can be saved as a document. Unlike the dashboard's entity
     * objects, the result preserves all fields.
     */
    static JSONArray ofMachine(RuleKind kind, String text) {
        JSONArray rules = JSON.parseArray(text);
        rules.forEach(rule -> addThreshold(kind, (JSONObject) rule));
        return rules;
    }

    private static void addThreshold(RuleKind kind, JSONObject rule) {
        if (kind == RuleKind.FLOW) {
            // Sentinel for Go reads the limit from this field, and without it blocks every call.
            rule.put("threshold", rule.get("count"));
        }
    }

    /**
     * Applies the changes that a user made on a page to a saved rule, and returns the result. The dashboard drops or
     * resets fields that it does not know, such as {@code regex}. To preserve such fields, this method compares the
     * edited rule with the saved rule as the dashboard would show it, and applies only the differences.
     *
     * @param edited the result of {@link #write} for the entity from the page
     */
    static JSONObject edit(RuleKind kind, JSONObject saved, JSONObject edited) {
        return merge(saved, write(kind, read(kind, "", null, null, saved)), edited);
    }

    private static JSONObject merge(JSONObject saved, JSONObject shown, JSONObject edited) {
        JSONObject merged = new JSONObject(new LinkedHashMap<>(saved));
        merged.keySet().removeIf(field -> shown.containsKey(field) && !edited.containsKey(field));
        edited.forEach((field, value) -> {
            Object old = saved.get(field);
            if (old instanceof JSONObject && shown.get(field) instanceof JSONObject) {
                merged.put(field, merge((JSONObject) old, shown.getJSONObject(field), (JSONObject) value));
            } else if (old instanceof JSONArray && ITEM_NAMES.containsKey(field)) {
                merged.put(field, mergeItems(ITEM_NAMES.get(field), (JSONArray) old, (JSONArray) value));
            } else if (old == null || !value.equals(shown.get(field))) {
                merged.put(field, value);
            }
        });
        return merged;
    }

    /**
     * Merges the edited items of a list with the saved items. Each edited item keeps any additional fields from the
     * saved item with the same name.
     */
    private static JSONArray mergeItems(String name, JSONArray saved, JSONArray edited) {
        JSONArray merged = new JSONArray();
        for (Object each : edited) {
            JSONObject item = (JSONObject) each;
            JSONObject old = saved.stream().map(JSONObject.class::cast)
                .filter(other -> Objects.equals(other.getString(name), item.getString(name)))
                .findFirst().orElse(item);
            merged.add(new JSONObject(new LinkedHashMap<>(old)).fluentPutAll(item));
        }
        return merged;
    }

    /**
     * Assigns a random flow id to a cluster-mode rule that has none. Sentinel's token server identifies rules by this
     * id.
     */
    static void number(JSONObject rule) {
        JSONObject cluster = rule.getBooleanValue("clusterMode") ? rule.getJSONObject("clusterConfig") : null;
        if (cluster != null && cluster.get("flowId") == null) {
            cluster.put("flowId", ThreadLocalRandom.current().nextLong(1, ID_MAX));
        }
    }

    /**
     * Returns a rule's canonical JSON. Two rules that are equivalent for the dashboard have the same canonical JSON.
     */
    static String normal(RuleKind kind, JSONObject rule) {
        return JSON.toJSONString(write(kind, read(kind, "", null, null, rule)), SerializerFeature.MapSortField);
    }

    /**
     * Derives a positive id from a rule's canonical JSON. If an app has several identical rules, {@code occurrence} (1,
     * 2, and so on) gives each of them a different id.
     */
    static long id(String app, RuleKind kind, String normal, int occurrence) {
        try {
            String text = app + '\0' + kind + '\0' + normal + '\0' + occurrence;
            byte[] hash = MessageDigest.getInstance("SHA-256").digest(text.getBytes(StandardCharsets.UTF_8));
            return Math.max(1, ByteBuffer.wrap(hash).getLong() & ID_MAX);
        } catch (NoSuchAlgorithmException e) {
            throw new IllegalStateException(e);
        }
    }
}
