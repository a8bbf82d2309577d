package roster.sentinel;

import com.alibaba.csp.sentinel.command.CommandHandler;
import com.alibaba.csp.sentinel.command.CommandHandlerProvider;
import com.alibaba.csp.sentinel.command.CommandRequest;
import com.alibaba.csp.sentinel.command.CommandResponse;
import com.alibaba.csp.sentinel.init.InitFunc;
import com.alibaba.csp.sentinel.init.InitOrder;
import com.alibaba.csp.sentinel.log.RecordLog;
import com.alibaba.csp.sentinel.util.AppNameUtil;
import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import java.util.EnumMap;
import java.util.EnumSet;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import roster.client.Nodes;

/**
 * Loads this application's Sentinel rules from Roster and applies them, both at startup and after every change. If the
 * new rules of one kind (such as flow rules) are invalid, the error is logged and the last valid rules stay in effect.
 * The application's own code may replace the rules after Sentinel has started. In that case, Roster's rules are applied
 * again the next time that the long poll for changes returns.
 *
 * <p>If the app has {@link RuleVariant variants} of a kind of rule, rules of which Roster has no copy are not replaced.
 * A dashboard saves them as another variant, and they stay in effect until somebody chooses.
 *
 * <p>Sentinel runs this class automatically when it initializes. The rules are applied through the same command
 * handlers that dashboards use. Every kind of rule is therefore supported, as long as its Sentinel module is on the
 * class path.
 */
@InitOrder(Integer.MIN_VALUE)
public final class RosterRules implements InitFunc {
    private final Map<String, Long> revisions = new HashMap<>();
    /** The rule kinds for which the latest rules from Roster were applied successfully. */
    private final Set<RuleKind> applied = EnumSet.noneOf(RuleKind.class);
    /** The last rules from Roster that were applied successfully, as JSON. */
    private final Map<RuleKind, String> lastGood = new EnumMap<>(RuleKind.class);

    @Override
    public void init() {
        Nodes nodes = Settings.nodes();
        if (nodes != null && Settings.appliesRules()) {
            // An app cannot have more documents than this limit, so one page has all of them.
            String path = "/v1/apps/" + Nodes.encode(AppNameUtil.getAppName()) + "/documents?limit=10000";
            // Nothing stops this long poll: it runs until the process exits.
            new LongPoll(nodes, path, this::update);
        }
    }

    private void update(Nodes.Response response) {
        if (response.status == 404) {
            return;
        }
        JSONArray documents = JSON.parseObject(response.body).getJSONArray("documents");
        for (Object item : documents) {
            JSONObject document = (JSONObject) item;
            RuleKind kind = RuleKind.of(document.getString("name"));
            Long revision = document.getLong("revision");
            if (kind == null) {
                continue;
            }
            boolean isNew = !revision.equals(revisions.get(kind.document));
            boolean isDue = isNew || applied.contains(kind) && isReplaced(kind, document);
            if (isDue && mayReplace(kind, document, RuleVariant.among(kind, documents))) {
                revisions.put(kind.document, revision);
                apply(kind, document);
            }
        }
    }

    private static boolean isReplaced(RuleKind kind, JSONObject document) {
        return !AppliedRules.match(kind, JSON.toJSONString(document.get("value")), rulesInEffect(kind));
    }

    private boolean mayReplace(RuleKind kind, JSONObject document, List<RuleVariant> variants) {
        String saved = JSON.toJSONString(document.get("value"));
        if (variants.isEmpty()
            || RuleVariant.mayReplace(kind, rulesInEffect(kind), variants, saved, lastGood.get(kind))) {
            return true;
        }
        RecordLog.warn("[Roster] Keeping this service's own " + kind.document + " rules, which differ from those in "
            + "Roster. Choose which ones apply at /roster.html of a Sentinel dashboard");
        return false;
    }

    /** Returns this process's rules as a JSON array, which is empty without the Sentinel module for the kind. */
    private static String rulesInEffect(RuleKind kind) {
        CommandHandler<?> handler = CommandHandlerProvider.getInstance().namedHandlers().get(kind.getCommand);
        if (handler == null) {
            return "[]";
        }
        return handler.handle(new CommandRequest().addParam("type", kind.document)).getResult().toString();
    }

    private void apply(RuleKind kind, JSONObject document) {
        try {
            String rules = kind.parse(JSON.toJSONString(document.get("value"))).toJSONString();
            CommandHandler<?> handler = CommandHandlerProvider.getInstance().namedHandlers().get(kind.setCommand);
            if (handler == null) {
                throw new IllegalStateException("the Sentinel module for this kind is not on the class path");
            }
            // Sentinel's command handlers URL-decode the parameter "data" themselves, so it must be encoded here.
            CommandRequest request = new CommandRequest();
            request.addParam("type", kind.document).addParam("data", Nodes.encode(rules));
            CommandResponse<?> result = handler.handle(request);
            if (!result.isSuccess()) {
                throw new IllegalStateException(result.getException());
            }
            applied.add(kind);
            lastGood.put(kind, rules);
        } catch (Exception e) {
            applied.remove(kind);
            RecordLog.warn("[Roster] Cannot apply the new " + kind.document + " rules; keeping the last good ones. "
                + "Changed by " + document.getString("by") + " at " + document.getString("changed_at"), e);
        }
    }
}
