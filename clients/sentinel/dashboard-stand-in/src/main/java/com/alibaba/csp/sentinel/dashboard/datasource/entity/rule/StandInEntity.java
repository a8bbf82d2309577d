package com.alibaba.csp.sentinel.dashboard.datasource.entity.rule;

import com.alibaba.csp.sentinel.slots.block.Rule;
import com.fasterxml.jackson.annotation.JsonIgnoreProperties;

/**
 * Base class of the rule entities in the fake Sentinel dashboard that the tests use. Authority rules and parameter
 * rules have the same JSON format as in the real dashboard. The other kinds of rules do not.
 */
@JsonIgnoreProperties(ignoreUnknown = true)
public abstract class StandInEntity<T> implements RuleEntity {
    private Long id;
    private String app;
    private String ip;
    private Integer port;
    private T rule;

    protected <E extends StandInEntity<T>> E with(E self, String app, String ip, Integer port, T rule) {
        self.setApp(app);
        self.setIp(ip);
        self.setPort(port);
        self.setRule(rule);
        return self;
    }

    @Override
    public Long getId() {
        return id;
    }

    @Override
    public void setId(Long id) {
        this.id = id;
    }

    @Override
    public String getApp() {
        return app;
    }

    public void setApp(String app) {
        this.app = app;
    }

    @Override
    public String getIp() {
        return ip;
    }

    public void setIp(String ip) {
        this.ip = ip;
    }

    @Override
    public Integer getPort() {
        return port;
    }

    public void setPort(Integer port) {
        this.port = port;
    }

    public T getRule() {
        return rule;
    }

    public void setRule(T rule) {
        this.rule = rule;
    }

    @Override
    public Rule toRule() {
        return rule instanceof Rule ? (Rule) rule : null;
    }
}
