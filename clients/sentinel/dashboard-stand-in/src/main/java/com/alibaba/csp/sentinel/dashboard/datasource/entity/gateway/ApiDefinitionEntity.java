package com.alibaba.csp.sentinel.dashboard.datasource.entity.gateway;

import com.alibaba.csp.sentinel.adapter.gateway.common.api.ApiDefinition;
import com.alibaba.csp.sentinel.adapter.gateway.common.api.ApiPathPredicateItem;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.rule.StandInEntity;
import java.util.LinkedHashSet;
import java.util.List;

public class ApiDefinitionEntity extends StandInEntity<ApiDefinition> {
    public String apiName;
    public List<ApiPathPredicateItem> predicateItems;

    public ApiDefinition toApiDefinition() {
        return new ApiDefinition(apiName).setPredicateItems(new LinkedHashSet<>(predicateItems));
    }
}
