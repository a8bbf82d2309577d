package roster.sentinel;

import com.alibaba.csp.sentinel.datasource.AbstractDataSource;
import com.alibaba.csp.sentinel.datasource.Converter;
import com.alibaba.csp.sentinel.log.RecordLog;
import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.io.Closeable;
import java.io.IOException;
import java.util.Objects;
import roster.client.Nodes;

/**
 * A Sentinel data source that reads one of an app's documents from Roster. It supplies the document's value at startup
 * and after every change.
 *
 * <p>The last good value is retained if no node responds, or if the document is deleted or invalid. A document is
 * invalid if the converter throws or returns null. A document named after a {@link RuleKind} must also have valid
 * rules.
 *
 * <pre>{@code
 * RosterDataSource<List<FlowRule>> rules = new RosterDataSource<>(
 *     "host1:7400,host2:7400", "pay", "flow", text -> JSON.parseArray(text, FlowRule.class));
 * FlowRuleManager.register2Property(rules.getProperty());
 * }</pre>
 */
public final class RosterDataSource<T> extends AbstractDataSource<String, T> implements Closeable {
    private static final int TIMEOUT_MS = 3_000;

    private final Nodes nodes;
    private final String path;
    private final RuleKind kind;
    private final LongPoll poll;
    private Long revision;

    /**
     * Creates the data source. If a node responds, the document is loaded before the constructor returns.
     *
     * @param nodes    addresses, separated by commas
     * @param document name of the document, such as {@code flow}
     */
    public RosterDataSource(String nodes, String app, String document, Converter<String, T> parser) {
        super(parser);
        this.nodes = Settings.nodes(nodes);
        this.path = "/v1/apps/" + Nodes.encode(app) + "/documents/" + Nodes.encode(document);
        this.kind = RuleKind.of(document);
        this.poll = new LongPoll(this.nodes, path, this::update);
    }

    /** Returns the document's value as JSON, or null if it does not exist. */
    @Override
    public String readSource() throws IOException {
        Nodes.Response response = nodes.send("GET", path, TIMEOUT_MS);
        if (response.status == 404) {
            return null;
        }
        if (response.status != 200) {
            throw new IOException("GET " + path + ": " + response);
        }
        return JSON.toJSONString(JSON.parseObject(response.body).get("value"));
    }

    @Override
    public void close() {
        poll.close();
    }

    private void update(Nodes.Response response) {
        if (response.status == 404) {
            return;
        }
        JSONObject document = JSON.parseObject(response.body);
        if (Objects.equals(revision, document.getLong("revision"))) {
            return;
        }
        revision = document.getLong("revision");
        try {
            String text = JSON.toJSONString(document.get("value"));
            if (kind != null) {
                kind.parse(text);
            }
            T value = parser.convert(text);
            if (value == null) {
                throw new IllegalArgumentException("the converter returned null for " + text);
            }
            getProperty().updateValue(value);
        } catch (RuntimeException e) {
            RecordLog.warn("[Roster] " + path + " is invalid; keeping the last good value. Changed by "
                + document.getString("by") + " at " + document.getString("changed_at"), e);
        }
    }
}
