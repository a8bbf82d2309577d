package com.alibaba.csp.sentinel.dashboard.datasource.entity.rule;

import com.alibaba.csp.sentinel.slots.block.degrade.DegradeRule;

public class DegradeRuleEntity extends StandInEntity<DegradeRule> {
    public static DegradeRuleEntity fromDegradeRule(String app, String ip, Integer port, DegradeRule rule) {
        DegradeRuleEntity entity = new DegradeRuleEntity();
        rule.setRegex(false); // The real entity has no such field.
        return entity.with(entity, app, ip, port, rule);
    }
}
