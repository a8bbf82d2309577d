package roster.sentinel.dashboard;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.JSONPath;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import roster.sentinel.RuleKind;

class EntitiesTest {
    @Test
    void a_rule_written_by_hand_has_the_id_of_the_same_rule_from_a_page() {
        JSONObject byHand = JSON.parseObject("{\"count\":5,\"resource\":\"a\",\"comment\":\"for Monday\"}");
        JSONObject fromPage = Entities.write(RuleKind.FLOW, Entities.read(RuleKind.FLOW, "pay", "10.0.0.1", 1, byHand));
        assertEquals(id(byHand, 1), id(fromPage, 1));
    }

    @Test
    void another_limit_and_another_occurrence_have_other_ids_that_javascript_can_read() {
        JSONObject rule = JSON.parseObject("{\"resource\":\"a\",\"count\":5}");
        assertNotEquals(id(rule, 1), id(JSON.parseObject("{\"resource\":\"a\",\"count\":6}"), 1));
        assertNotEquals(id(rule, 1), id(rule, 2));
        assertTrue(id(rule, 1) > 0 && id(rule, 1) < 1L << 53);
    }

    /** Each rule has the limit 3, which a user changes to 4. The dashboard knows no field named "note". */
    @ParameterizedTest
    @CsvSource(delimiter = '|', quoteCharacter = '"', value = {
        "FLOW | {'id':7,'resource':'a.*','regex':true,'count':3,'note':'n','clusterConfig':{'flowId':1,'note':'n'}}",
        "DEGRADE | {'resource':'a.*','regex':true,'count':3,'timeWindow':5,'note':'n'}",
        "SYSTEM | {'maxThread':3,'note':'n'}",
        "AUTHORITY | {'resource':'a.*','regex':true,'limitApp':'app3','note':'n'}",
        "PARAM_FLOW | {'resource':'a','paramIdx':0,'count':9,'paramFlowItemList':[{'object':'x','count':3,'note':'n'}]}",
        "GATEWAY_FLOW | {'resource':'a','count':3,'note':'n','paramItem':{'parseStrategy':0,'note':'n'}}",
        "GATEWAY_API | {'apiName':'api3','note':'n','predicateItems':[{'pattern':'/a','note':'n'}]}",
    })
    void an_edit_keeps_the_fields_that_the_dashboard_does_not_know(RuleKind kind, String saved) {
        JSONObject wanted = JSON.parseObject(saved.replace('3', '4'));
        JSONObject edited = Entities.edit(kind, JSON.parseObject(saved), fromPage(kind, wanted));
        JSONPath.paths(wanted).forEach((path, value) -> {
            if (!(value instanceof JSON)) {
                assertEquals(value.toString(), String.valueOf(JSONPath.paths(edited).get(path)).replace(".0", ""), path);
            }
        });
    }

    @Test
    void what_a_user_removes_from_a_rule_is_gone() {
        JSONObject saved = JSON.parseObject("{'resource':'a','count':3.0,'paramItem':{'parseStrategy':0}}");
        JSONObject edited = fromPage(RuleKind.GATEWAY_FLOW, JSON.parseObject("{'resource':'a','count':3}"));
        assertEquals(edited, Entities.edit(RuleKind.GATEWAY_FLOW, saved, edited));

        saved = JSON.parseObject("{'apiName':'a','predicateItems':[{'pattern':'/a','note':'n'},{'pattern':'/b'}]}");
        edited = fromPage(RuleKind.GATEWAY_API, JSON.parseObject("{'apiName':'a','predicateItems':[{'pattern':'/b'}]}"));
        assertEquals(edited, Entities.edit(RuleKind.GATEWAY_API, saved, edited));
    }

    private static JSONObject fromPage(RuleKind kind, JSONObject rule) {
        return Entities.write(kind, Entities.read(kind, "pay", "10.0.0.1", 1, rule));
    }

    private static long id(JSONObject rule, int occurrence) {
        return Entities.id("pay", RuleKind.FLOW, Entities.normal(RuleKind.FLOW, rule), occurrence);
    }
}
