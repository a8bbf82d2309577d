package com.alibaba.csp.sentinel.dashboard;

import com.alibaba.csp.sentinel.dashboard.client.SentinelApiClient;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.MetricEntity;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.rule.AuthorityRuleEntity;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.rule.FlowRuleEntity;
import com.alibaba.csp.sentinel.dashboard.discovery.SimpleMachineDiscovery;
import com.alibaba.csp.sentinel.dashboard.domain.Result;
import com.alibaba.csp.sentinel.dashboard.repository.metric.MetricsRepository;
import com.alibaba.csp.sentinel.dashboard.repository.rule.InMemoryRuleRepositoryAdapter;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.web.bind.annotation.DeleteMapping;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.PutMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;

/**
 * A stand-in for Sentinel's dashboard. It implements the dashboard endpoints that the tests need, so that the
 * same tests run with the real dashboard and without it.
 */
@SpringBootApplication
@RestController
public class DashboardApplication {
    @Autowired
    private SimpleMachineDiscovery machines;
    @Autowired
    private MetricsRepository<MetricEntity> metrics;
    @Autowired
    private SentinelApiClient client;
    @Autowired
    private InMemoryRuleRepositoryAdapter<AuthorityRuleEntity> rules;
    @Autowired
    private InMemoryRuleRepositoryAdapter<FlowRuleEntity> flowRules;

    public static void main(String[] args) {
        SpringApplication.run(DashboardApplication.class, args);
    }

    @GetMapping("/app/names.json")
    Result<?> apps() {
        return Result.ofSuccess(machines.getAppNames());
    }

    @GetMapping("/app/{app}/machines.json")
    Result<?> machines(@PathVariable String app) {
        return Result.ofSuccess(machines.getDetailApp(app) == null ? null : machines.getDetailApp(app).getMachines());
    }

    @GetMapping("/metric/queryByAppAndResource.json")
    Result<?> metrics(String app, String identity, long startTime, long endTime) {
        return Result.ofSuccess(metrics.queryByAppAndResourceBetween(app, identity, startTime, endTime));
    }

    @GetMapping("/v1/flow/rules")
    Result<?> flowRules(String app, String ip, int port) {
        return Result.ofSuccess(flowRules.saveAll(client.fetchFlowRuleOfMachine(app, ip, port)));
    }

    @PutMapping("/v1/flow/save.json")
    Result<?> changeLimit(long id, double count) {
        FlowRuleEntity rule = flowRules.findById(id);
        rule.getRule().setCount(count);
        return Result.ofSuccess(flowRules.save(rule));
    }

    @GetMapping("/authority/rules")
    Result<?> rules(String app, String ip, int port) {
        return Result.ofSuccess(rules.saveAll(client.fetchAuthorityRulesOfMachine(app, ip, port)));
    }

    @PostMapping("/authority/rule")
    Result<?> add(@RequestBody AuthorityRuleEntity rule) {
        return Result.ofSuccess(rules.save(rule));
    }

    @PutMapping("/authority/rule/{id}")
    Result<?> change(@PathVariable Long id, @RequestBody AuthorityRuleEntity rule) {
        rule.setId(id);
        try {
            return Result.ofSuccess(rules.save(rule));
        } catch (RuntimeException e) {
            return Result.ofThrowable(-1, e);
        }
    }

    @DeleteMapping("/authority/rule/{id}")
    Result<?> delete(@PathVariable Long id) {
        return Result.ofSuccess(rules.delete(id).getId());
    }
}
