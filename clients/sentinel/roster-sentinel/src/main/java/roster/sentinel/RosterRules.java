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
import com.alibaba.fastjson.JSONObject;
import java.util.EnumSet;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import roster.client.Nodes;

/**
 * Loads this application's Sentinel rules from Roster and applies them, both at startup and after every change. If the
 * new rules of one kind (such as flow rules) are invalid, the error is logged and the last valid rules stay in effect.
 * The application's own code may replace the rules after Sentinel has started. In that case, Roster's rules are applied
 * again the next time that the long poll for changes returns.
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
        for (Object item : JSON.parseObject(response.body).getJSONArray("documents")) {
            JSONObject document = (JSONObject) item;
            RuleKind kind = RuleKind.of(document.getString("name"));
            Long revision = document.getLong("revision");
            if (kind == null) {
                continue;
            }
            boolean isNew = !revision.equals(revisions.put(kind.document, revision));
            if (isNew || applied.contains(kind) && isReplaced(kind, document)) {
                apply(kind, document);
            }
        }
    }

    private static boolean isReplaced(RuleKind kind, JSONObject document) {
        CommandHandler<?> handler = CommandHandlerProvider.getInstance().namedHandlers().get(kind.getCommand);
        Object rules = handler.handle(new CommandRequest().addParam("type", kind.document)).getResult();
        return !AppliedRules.match(kind, JSON.toJSONString(document.get("value")), rules.toString());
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
        } catch (Exception e) {
            applied.remove(kind);
            RecordLog.warn("[Roster] Cannot apply the new " + kind.document + " rules; keeping the last good ones. "
                + "Changed by " + document.getString("by") + " at " + document.getString("changed_at"), e);
        }
    }
}
