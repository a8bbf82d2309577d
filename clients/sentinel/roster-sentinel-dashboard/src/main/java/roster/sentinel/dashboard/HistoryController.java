package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.dashboard.auth.AuthAction;
import com.alibaba.csp.sentinel.dashboard.auth.AuthService.PrivilegeType;
import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import org.springframework.http.MediaType;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;
import roster.sentinel.RuleKind;

/** Serves the history of an app's rules to the page {@code /roster.html}. */
@RestController
class HistoryController {
    private final Rules rules;
    private final Adoption adoption;

    HistoryController(Rules rules, Adoption adoption) {
        this.rules = rules;
        this.adoption = adoption;
    }

    /**
     * Lists the versions of an app's rules, newest first. Each invalid version includes the reason why it cannot be
     * used.
     */
    @AuthAction(PrivilegeType.READ_RULE)
    @GetMapping(path = "/roster/history", produces = MediaType.APPLICATION_JSON_VALUE)
    String history(@RequestParam String app) {
        JSONArray versions = new JSONArray();
        for (Object item : rules.history(app)) {
            JSONObject event = (JSONObject) item;
            RuleKind kind = RuleKind.of(event.getString("id"));
            if (kind == null) {
                continue;
            }
            JSONObject version = new JSONObject()
                .fluentPut("kind", kind.document)
                .fluentPut("revision", event.getString("revision"))
                .fluentPut("time", event.getString("time"));
            if (event.getString("event").equals("put")) {
                Rules.Document document = new Rules.Document(kind, event.getJSONObject("value"));
                version.fluentPut("by", document.by).fluentPut("rules", document.text)
                    .fluentPut("problem", document.problem);
            }
            versions.add(version);
        }
        return success(versions);
    }

    /** Restores an earlier version of an app's rules; see {@link Rules#restore}. */
    @AuthAction(PrivilegeType.WRITE_RULE)
    @PostMapping(path = "/roster/restore", produces = MediaType.APPLICATION_JSON_VALUE)
    String restore(@RequestParam String app, @RequestParam String kind, @RequestParam long revision,
                   @RequestParam long replaces) {
        RuleKind of = RuleKind.of(kind);
        for (Object item : rules.changesAt(app, revision)) {
            JSONObject event = (JSONObject) item;
            if (of != null && event.getString("id").equals(kind) && event.getString("event").equals("put")) {
                String user = RuleInterceptor.user();
                adoption.prepareChange(of, app, user);
                rules.restore(of, app, new Rules.Document(of, event.getJSONObject("value")), replaces, user);
                return success(null);
            }
        }
        throw new NotSaved("nothing was restored: this version is no longer in the history.");
    }

    static String success(Object data) {
        return JSON.toJSONString(new JSONObject().fluentPut("success", true).fluentPut("code", 0)
            .fluentPut("data", data));
    }
}
