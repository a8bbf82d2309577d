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
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.serializer.SerializerFeature;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.concurrent.ThreadLocalRandom;
import roster.sentinel.RuleKind;

/** Converts Sentinel rules between the JSON in Roster's documents and the dashboard's {@link RuleEntity} objects. */
final class Entities {
    /** The largest id. JavaScript cannot represent all larger numbers exactly. */
    private static final long ID_MAX = (1L << 53) - 1;

    private Entities() {
    }

    static RuleEntity read(RuleKind kind, String app, String ip, Integer port, JSONObject rule) {
        String text = rule.toJSONString();
        switch (kind) {
            case FLOW:
                return FlowRuleEntity.fromFlowRule(app, ip, port, JSON.parseObject(text, FlowRule.class));
            case DEGRADE:
                return DegradeRuleEntity.fromDegradeRule(app, ip, port, JSON.parseObject(text, DegradeRule.class));
            case SYSTEM:
                return SystemRuleEntity.fromSystemRule(app, ip, port, JSON.parseObject(text, SystemRule.class));
            case AUTHORITY:
                return AuthorityRuleEntity.fromAuthorityRule(
                    app, ip, port, JSON.parseObject(text, AuthorityRule.class));
            case PARAM_FLOW:
                return ParamFlowRuleEntity.fromParamFlowRule(
                    app, ip, port, JSON.parseObject(text, ParamFlowRule.class));
            case GATEWAY_FLOW:
                return GatewayFlowRuleEntity.fromGatewayFlowRule(
                    app, ip, port, JSON.parseObject(text, GatewayFlowRule.class));
            case GATEWAY_API:
                ApiDefinitionEntity api = JSON.parseObject(text, ApiDefinitionEntity.class);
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
        if (kind == RuleKind.FLOW) {
            // Sentinel for Go reads the limit from this field, and without it blocks every call.
            json.put("threshold", json.get("count"));
        }
        return json;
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

    /** Returns a rule's canonical JSON, which is equal for any two rules that mean the same to the dashboard. */
    static String normal(RuleKind kind, JSONObject rule) {
        return JSON.toJSONString(write(kind, read(kind, "", null, null, rule)), SerializerFeature.MapSortField);
    }

    /**
     * Derives a positive id from a rule's canonical JSON. {@code occurrence} numbers the identical rules of one app
     * from 1, so that they get different ids.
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
