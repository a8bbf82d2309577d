package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.dashboard.client.SentinelApiClient;
import com.alibaba.csp.sentinel.dashboard.datasource.entity.rule.RuleEntity;
import com.alibaba.csp.sentinel.dashboard.discovery.MachineInfo;
import com.alibaba.fastjson.JSON;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.web.context.request.RequestAttributes;
import org.springframework.web.context.request.RequestContextHolder;
import org.springframework.web.context.request.ServletRequestAttributes;
import roster.client.Nodes;
import roster.sentinel.RuleKind;

/**
 * Redirects the dashboard's rule reads and writes to Roster. Sentinel's controllers normally keep each kind of rule in
 * an in-memory store, and use an API client to exchange rules with a machine. This class intercepts the calls to the
 * stores and to the API client.
 */
final class RuleInterceptor implements BeanPostProcessor {
    /** Maps the bean name of each of the dashboard's in-memory rule stores to the kind of rule that the store holds. */
    static final Map<String, RuleKind> STORES = new HashMap<>();
    /**
     * Names of the methods of {@code SentinelApiClient} that return the rules of a machine. Their parameters are app,
     * ip and port.
     */
    static final Map<String, RuleKind> GETTERS = new HashMap<>();
    /** Names of the {@code SentinelApiClient} methods that replace the rules on a Sentinel client. */
    static final Map<String, RuleKind> SETTERS = new HashMap<>();

    static {
        STORES.put("inMemFlowRuleStore", RuleKind.FLOW);
        STORES.put("inMemDegradeRuleStore", RuleKind.DEGRADE);
        STORES.put("inMemSystemRuleStore", RuleKind.SYSTEM);
        STORES.put("inMemAuthorityRuleStore", RuleKind.AUTHORITY);
        STORES.put("inMemParamFlowRuleStore", RuleKind.PARAM_FLOW);
        STORES.put("inMemGatewayFlowRuleStore", RuleKind.GATEWAY_FLOW);
        STORES.put("inMemApiDefinitionStore", RuleKind.GATEWAY_API);
        GETTERS.put("fetchFlowRuleOfMachine", RuleKind.FLOW);
        GETTERS.put("fetchDegradeRuleOfMachine", RuleKind.DEGRADE);
        GETTERS.put("fetchSystemRuleOfMachine", RuleKind.SYSTEM);
        GETTERS.put("fetchAuthorityRulesOfMachine", RuleKind.AUTHORITY);
        GETTERS.put("fetchParamFlowRulesOfMachine", RuleKind.PARAM_FLOW);
        GETTERS.put("fetchGatewayFlowRules", RuleKind.GATEWAY_FLOW);
        GETTERS.put("fetchApis", RuleKind.GATEWAY_API);
        SETTERS.put("setFlowRuleOfMachine", RuleKind.FLOW);
        SETTERS.put("setFlowRuleOfMachineAsync", RuleKind.FLOW);
        SETTERS.put("setDegradeRuleOfMachine", RuleKind.DEGRADE);
        SETTERS.put("setSystemRuleOfMachine", RuleKind.SYSTEM);
        SETTERS.put("setAuthorityRuleOfMachine", RuleKind.AUTHORITY);
        SETTERS.put("setParamFlowRuleOfMachine", RuleKind.PARAM_FLOW);
        SETTERS.put("modifyGatewayFlowRules", RuleKind.GATEWAY_FLOW);
        SETTERS.put("modifyApis", RuleKind.GATEWAY_API);
    }

    private final Supplier<Rules> rules;
    private final Supplier<Machines> machines;
    private final Supplier<Adoption> adoption;

    RuleInterceptor(Supplier<Rules> rules, Supplier<Machines> machines, Supplier<Adoption> adoption) {
        this.rules = rules;
        this.machines = machines;
        this.adoption = adoption;
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        RuleKind kind = STORES.get(name);
        if (kind != null) {
            return proxy(bean, call -> store(kind, call));
        }
        return bean instanceof SentinelApiClient ? proxy(bean, this::client) : bean;
    }

    private static Object proxy(Object bean, MethodInterceptor interceptor) {
        ProxyFactory factory = new ProxyFactory(bean);
        factory.setProxyTargetClass(true);
        factory.addAdvice(interceptor);
        return factory.getProxy(bean.getClass().getClassLoader());
    }

    private Object client(MethodInvocation call) throws Throwable {
        String method = call.getMethod().getName();
        boolean isAsync = call.getMethod().getReturnType() == CompletableFuture.class;
        if (SETTERS.containsKey(method)) {
            // Report success without contacting the machine. The store has already saved the rules in Roster, and the
            // dashboard to which the machine is assigned delivers them.
            return isAsync ? CompletableFuture.completedFuture(null) : (Object) true;
        }
        RuleKind kind = GETTERS.get(method);
        if (kind == null) {
            return call.proceed();
        }
        Object[] arguments = call.getArguments();
        String app = (String) arguments[0];
        List<RuleEntity> saved = rules.get().list(kind, app, (String) arguments[1], (Integer) arguments[2]);
        if (saved != null) {
            return isAsync ? CompletableFuture.completedFuture(saved) : saved;
        }
        // The dashboard's own result is used only for display. Its entities are missing fields, so the rules are read
        // again for saving.
        String address = Nodes.address((String) arguments[1], (Integer) arguments[2]);
        Function<Object, CompletableFuture<Object>> remember = list -> list == null
            ? CompletableFuture.completedFuture(null)
            : rules.get().remember(kind, app, address).thenApply(done -> list);
        Object found = call.proceed();
        return isAsync ? ((CompletableFuture<?>) found).thenCompose(remember) : remember.apply(found).join();
    }

    private Object store(RuleKind kind, MethodInvocation call) throws Throwable {
        Object argument = call.getArguments().length == 0 ? null : call.getArguments()[0];
        switch (call.getMethod().getName()) {
            case "save":
                RuleEntity saved = (RuleEntity) argument;
                rules.get().save(kind, saved, adoption.get().prepareChange(kind, saved.getApp(), user()), user());
                return argument;
            case "saveAll":
                return argument == null ? null : rules.get().identify(kind, (List<?>) argument);
            case "findById":
                return rules.get().find(kind, (Long) argument, machines.get());
            case "delete":
                RuleEntity deleted = rules.get().find(kind, (Long) argument, machines.get());
                String initial = adoption.get().prepareChange(kind, deleted.getApp(), user());
                rules.get().delete(kind, deleted.getApp(), deleted.getId(), initial, user());
                return deleted;
            case "findAllByMachine":
                String app = ((MachineInfo) argument).getApp();
                return all(kind, app);
            case "findAllByApp":
                return all(kind, (String) argument);
            default:
                return call.proceed();
        }
    }

    private List<RuleEntity> all(RuleKind kind, String app) {
        List<RuleEntity> all = rules.get().list(kind, app, null, null);
        return all == null ? new ArrayList<>() : all;
    }

    /** Returns the name and IP address of the current request's user, to record as the author of a rule change. */
    static String user() {
        RequestAttributes attributes = RequestContextHolder.getRequestAttributes();
        if (!(attributes instanceof ServletRequestAttributes)) {
            return "sentinel-dashboard";
        }
        Object user = attributes.getAttribute("session_sentinel_admin", RequestAttributes.SCOPE_SESSION);
        String name = user == null ? "" : JSON.parseObject(JSON.toJSONString(user)).getString("loginName") + "@";
        return name + ((ServletRequestAttributes) attributes).getRequest().getRemoteAddr();
    }
}
