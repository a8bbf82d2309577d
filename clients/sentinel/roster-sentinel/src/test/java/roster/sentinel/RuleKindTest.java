package roster.sentinel;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

class RuleKindTest {
    @Test
    void rules_and_the_order_of_their_fields_are_preserved() {
        String text = "[{\"resource\":\"a\",\"threshold\":1.0,\"count\":1.0}]";
        assertEquals(text, RuleKind.FLOW.parse(text).toJSONString());
    }

    @ParameterizedTest
    @CsvSource(delimiter = '|', quoteCharacter = '`', value = {
        "[{'resource':'a','threshold':1}] | flow rule 1 has no \"count\"",
        "[{'resource':'a','count':1},{'resource':' ','count':1}] | flow rule 2 has no \"resource\"",
        "[{'resource':'a','count':'x'}] | flow rule 1: \"count\" must be a non-negative number, not x",
        "[{'resource':'a','count':1,'grade':'QPS','strategy':0}] | flow rule 1: \"grade\" cannot be QPS",
        "[7] | flow rule 1 is not a JSON object: 7",
        "{} | flow rules are not a JSON array: {}",
        "null | flow rules are not a JSON array: null",
    })
    void an_invalid_document_is_rejected_with_the_rule_and_the_field(String text, String message) {
        String json = text.replace('\'', '"');
        Exception rejection = assertThrows(IllegalArgumentException.class, () -> RuleKind.FLOW.parse(json));
        assertEquals(message, rejection.getMessage());
    }

    @ParameterizedTest
    @CsvSource(delimiter = '|', quoteCharacter = '`', value = {
        "FLOW         | 'strategy':1         | flow rule 1 has no \"refResource\", which its \"strategy\" needs",
        "FLOW         | 'controlBehavior':-1 | flow rule 1: \"controlBehavior\" cannot be -1",
        "DEGRADE      | 'grade':7            | degrade rule 1: \"grade\" cannot be 7",
        "AUTHORITY    | 'strategy':-1        | authority rule 1: \"strategy\" cannot be -1",
        "PARAM_FLOW   | 'durationInSec':0    | param-flow rule 1: \"durationInSec\" cannot be 0",
        "GATEWAY_FLOW | 'intervalSec':0      | gw-flow rule 1: \"intervalSec\" cannot be 0",
    })
    void a_rule_that_sentinel_would_drop_is_rejected(RuleKind kind, String field, String message) {
        String valid = "{'resource':'a','count':1,'timeWindow':1,'limitApp':'x','paramIdx':0";
        kind.parse(("[" + valid + "}]").replace('\'', '"'));
        String dropped = ("[" + valid + "," + field + "}]").replace('\'', '"');
        Exception rejection = assertThrows(IllegalArgumentException.class, () -> kind.parse(dropped));
        assertEquals(message, rejection.getMessage());
    }

    @Test
    void an_api_group_needs_an_array_of_patterns() {
        Exception rejection = assertThrows(IllegalArgumentException.class,
            () -> RuleKind.GATEWAY_API.parse("[{\"apiName\":\"pay\",\"predicateItems\":\"/pay\"}]"));
        assertEquals("gw-api-group rule 1: \"predicateItems\" must be an array, not /pay", rejection.getMessage());
    }
}
