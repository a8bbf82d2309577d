package com.alibaba.csp.sentinel.dashboard.datasource.entity.rule;

import com.alibaba.csp.sentinel.slots.block.flow.FlowRule;

public class FlowRuleEntity extends StandInEntity<FlowRule> {
    public static FlowRuleEntity fromFlowRule(String app, String ip, Integer port, FlowRule rule) {
        FlowRuleEntity entity = new FlowRuleEntity();
        rule.setRegex(false); // The real entity has no such field.
        return entity.with(entity, app, ip, port, rule);
    }
}
