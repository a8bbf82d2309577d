package roster.sentinel;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.alibaba.csp.sentinel.command.CommandHandlerProvider;
import com.alibaba.csp.sentinel.command.CommandRequest;
import com.alibaba.csp.sentinel.command.CommandResponse;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

class AppliedRulesTest {
    /** Each document has a 3, where the code of the service has a 4. */
    @ParameterizedTest
    @CsvSource(delimiter = '|', quoteCharacter = '"', value = {
        "FLOW | [{'resource':'z','count':3,'threshold':3},{'resource':'a.*','regex':true,'count':1,'limitApp':''}]",
        "FLOW | [{'id':1,'resource':'a','count':3},{'id':2,'resource':'a','count':3}]",
        "DEGRADE | [{'resource':'a','count':3,'timeWindow':5,'note':'n'}]",
        "SYSTEM | [{'qps':9,'avgRt':3},{'qps':8,'highestCpuUsage':2}]",
        "AUTHORITY | [{'resource':'a','limitApp':'app3'},{'resource':'a','limitApp':'other'}]",
        "PARAM_FLOW | [{'resource':'a','paramIdx':0,'count':9,'paramFlowItemList':[{'object':'x','count':3}]}]",
        "GATEWAY_FLOW | [{'resource':'a','count':3,'paramItem':{'parseStrategy':0}}]",
        "GATEWAY_API | [{'apiName':'a','predicateItems':[{'pattern':'/z'},{'pattern':'/3'},{'pattern':'/a'}]}]",
    })
    void what_sentinel_reports_matches_only_the_document_that_it_applies(RuleKind kind, String document) {
        String reported = load(kind, document);
        assertTrue(AppliedRules.match(kind, document, reported), reported);
        assertFalse(AppliedRules.match(kind, "[]", reported));
        assertFalse(AppliedRules.match(kind, document, load(kind, document.replace('3', '4'))));
        assertFalse(AppliedRules.match(kind, document, load(kind, "[]")));
    }

    @Test
    void a_field_counts_only_if_the_sentinel_of_the_service_knows_it() {
        String document = "[{'resource':'a.*','count':3,'regex':true}]";
        assertTrue(AppliedRules.match(RuleKind.FLOW, document, "[{'resource':'a.*','count':3.0}]"));
        assertFalse(AppliedRules.match(RuleKind.FLOW, document, "[{'resource':'a.*','count':3.0,'regex':false}]"));
    }

    @Test
    void an_index_from_the_end_matches_the_one_that_sentinel_has_made_of_it() {
        assertTrue(AppliedRules.match(RuleKind.PARAM_FLOW,
            "[{'resource':'a','count':3,'paramIdx':-1}]", "[{'resource':'a','count':3,'paramIdx':2}]"));
    }

    @Test
    void an_index_from_the_end_does_not_hide_another_index_of_another_resource() {
        String document = "[{'resource':'a','count':3,'paramIdx':-1},{'resource':'b','count':3,'paramIdx':0}]";
        String reported = load(RuleKind.PARAM_FLOW, document.replace("'paramIdx':0", "'paramIdx':1"));
        assertFalse(AppliedRules.match(RuleKind.PARAM_FLOW, document, reported));
    }

    @Test
    void the_order_of_the_exceptions_of_a_parameter_rule_does_not_count() {
        String rules = "[{'resource':'a','count':3,'paramIdx':0,'paramFlowItemList':[%s,%s]}]";
        String x = "{'object':'x','count':1}";
        String y = "{'object':'y','count':2}";
        String reported = load(RuleKind.PARAM_FLOW, String.format(rules, y, x));
        assertTrue(AppliedRules.match(RuleKind.PARAM_FLOW, String.format(rules, x, y), reported));
    }

    /** Loads rules into this process's Sentinel, and returns the rules that it then reports. */
    private static String load(RuleKind kind, String rules) {
        CommandRequest request = new CommandRequest().addParam("type", kind.document).addParam("data", rules);
        assertTrue(command(kind.setCommand, request).isSuccess());
        return command(kind.getCommand, request).getResult().toString();
    }

    private static CommandResponse<?> command(String name, CommandRequest request) {
        return CommandHandlerProvider.getInstance().namedHandlers().get(name).handle(request);
    }
}
