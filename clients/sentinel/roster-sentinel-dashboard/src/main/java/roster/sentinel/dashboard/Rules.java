package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.dashboard.datasource.entity.rule.RuleEntity;
import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.parser.Feature;
import java.io.IOException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.function.Predicate;
import java.util.stream.Collectors;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import roster.client.Nodes;
import roster.sentinel.RuleKind;
import roster.sentinel.RuleVariant;

/**
 * The Sentinel rules of all apps. Roster stores an app's rules of one kind (flow, degrade and so on) as one document.
 *
 * <p>A rule's id is computed from its content. So the id is the same on every dashboard, and changes whenever the rule
 * is edited. As a result, a page that shows an old version of a rule cannot overwrite a newer version.
 */
class Rules {
    private static final Logger LOG = LoggerFactory.getLogger(Rules.class);
    private static final int TIMEOUT_MS = 3_000;
    /**
     * Timeout per node when a page loads rules. It is short, because the page can fall back on a local copy, which
     * a watch keeps up to date.
     */
    private static final int PAGE_TIMEOUT_MS = 1_000;
    private static final int ATTEMPTS_MAX = 10;
    /** Maximum number of changes that {@link #history} returns. */
    private static final int HISTORY_MAX = 500;
    /** Time after which {@link #history} stops searching for older changes. */
    private static final long HISTORY_SEARCH_NANOS = TimeUnit.SECONDS.toNanos(10);

    private final Nodes nodes;
    private final MachineClient client;
    private final Mirror watch;
    /**
     * Rules that are not saved in Roster yet. If an app has no saved rules of some kind, the dashboard displays the
     * rules that it reads from one of the app's machines. A user's first edit refers to these rules by their ids.
     */
    private final Map<String, Document> unsaved = new ConcurrentHashMap<>();
    private final Map<String, Document> parsed = new ConcurrentHashMap<>();

    /** An app's rules at a particular revision. Each document holds a single kind of rule, such as flow rules. */
    static final class Document {
        final RuleKind kind;
        final String app;
        /** Revision of the document, or 0 if the rules are not saved yet. */
        final long revision;
        final String text;
        final String by;
        final String changedAt;
        /** The reason why Sentinel could not use the text, or null if the text is valid. */
        final String problem;

        Document(RuleKind kind, JSONObject document) {
            this.kind = kind;
            app = document.getString("app");
            revision = document.getLongValue("revision");
            text = JSON.toJSONString(document.get("value"));
            by = document.getString("by");
            changedAt = document.getString("changed_at");
            String problem = null;
            try {
                // Also check that each rule converts to the dashboard's entity class. That conversion rejects some
                // values that the Sentinel library in a service accepts.
                kind.check(kind.parse(text), rule -> Entities.read(kind, app, null, null, rule) != null);
            } catch (IllegalArgumentException e) {
                problem = e.getMessage();
            }
            this.problem = problem;
        }

        /** Creates a document for rules that are not saved in Roster. */
        Document(RuleKind kind, String app, JSONArray rules) {
            this(kind, new JSONObject().fluentPut("app", app).fluentPut("value", rules));
        }

        /** Creates a document from the JSON of rules that are not saved as the rule document. */
        Document(RuleKind kind, String app, String rules) {
            this(kind, new JSONObject().fluentPut("app", app)
                .fluentPut("value", JSON.parse(rules, Feature.OrderedField)));
        }
    }

    Rules(Nodes nodes, MachineClient client, Runnable changed) {
        this.nodes = nodes;
        this.client = client;
        this.watch = new Mirror(nodes, "kind=document", changed);
    }

    /** Returns the rule document as the watch last delivered it, or null if the app has no such document. */
    Document known(RuleKind kind, String app) {
        String key = Mirror.key(app, kind.document);
        JSONObject document = watch.values().get(key);
        if (document == null) {
            return null;
        }
        long revision = document.getLongValue("revision");
        return parsed.compute(key, (same, old) ->
            old != null && old.revision == revision ? old : new Document(kind, document));
    }

    /** Returns the variants of an app's rules as the watch last delivered them. */
    List<RuleVariant> knownVariants(RuleKind kind, String app) {
        return RuleVariant.among(kind, watch.withPrefix(app, kind.document));
    }

    /** Returns the apps that have documents, as the watch last delivered them. */
    Set<String> knownApps() {
        return watch.values().values().stream().map(document -> document.getString("app")).collect(Collectors.toSet());
    }

    /** Reads the rule document and its variants from Roster. */
    SavedRules saved(RuleKind kind, String app) throws IOException {
        return new SavedRules(kind, app, documents(app));
    }

    /** Reads all documents of an app from Roster. */
    List<JSONObject> documents(String app) throws IOException {
        // An app cannot have more documents than this limit, so one page has all of them.
        Nodes.Response response =
            nodes.send("GET", "/v1/apps/" + Nodes.encode(app) + "/documents?limit=10000", TIMEOUT_MS);
        if (response.status == 404) {
            return new ArrayList<>();
        }
        if (response.status != 200) {
            throw new IOException(response.toString());
        }
        return JSON.parseObject(response.body, Feature.OrderedField).getJSONArray("documents").stream()
            .map(JSONObject.class::cast).collect(Collectors.toList());
    }

    /**
     * Reads the rule document from Roster, or returns the last known version if no node responds. Returns null if there
     * is no document.
     */
    Document current(RuleKind kind, String app) {
        try {
            return read(kind, app, PAGE_TIMEOUT_MS);
        } catch (IOException e) {
            LOG.warn("Cannot read the rules of {}; showing the last known version: {}", app, e.getMessage());
            return known(kind, app);
        }
    }

    private Document read(RuleKind kind, String app, int timeoutMs) throws IOException {
        Nodes.Response response = nodes.send("GET", path(app, kind.document), timeoutMs);
        if (response.status == 404) {
            return null;
        }
        if (response.status != 200) {
            throw new IOException(response.toString());
        }
        return new Document(kind, JSON.parseObject(response.body, Feature.OrderedField));
    }

    private static String path(String app, String name) {
        return "/v1/apps/" + Nodes.encode(app) + "/documents/" + name;
    }

    /** Returns the app's rules of the given kind for the UI, or null if Roster does not store that kind for the app. */
    List<RuleEntity> list(RuleKind kind, String app, String ip, Integer port) {
        Document document = current(kind, app);
        if (document == null) {
            return null;
        }
        unsaved.remove(Mirror.key(app, kind.document));
        if (document.problem != null) {
            throw new NotSaved("the " + kind.document + " rules of " + app + ", changed by " + document.by + " at "
                + document.changedAt + ", cannot be used: " + document.problem
                + ". All machines keep the last good ones. Correct the document or restore an earlier version: "
                + "/roster.html");
        }
        return entities(document, ip, port);
    }

    private static List<RuleEntity> entities(Document document, String ip, Integer port) {
        List<RuleEntity> entities = new ArrayList<>();
        JSONArray rules = document.kind.parse(document.text);
        List<Long> ids = ids(document.kind, document.app, rules);
        for (int i = 0; i < rules.size(); i++) {
            RuleEntity entity = Entities.read(document.kind, document.app, ip, port, rules.getJSONObject(i));
            entity.setId(ids.get(i));
            entities.add(entity);
        }
        return entities;
    }

    /**
     * Fetches rules that are not stored in Roster yet from the Sentinel client at {@code address}, and keeps them in
     * memory. The rules are saved to Roster when a user first changes them.
     */
    CompletableFuture<Void> remember(RuleKind kind, String app, String address) {
        return client.rules(address, kind).thenAccept(text ->
            unsaved.put(Mirror.key(app, kind.document), new Document(kind, app, Entities.ofMachine(kind, text))));
    }

    /** Sets the id of each rule in {@code entities}, computed from its content. The rules must belong to one app. */
    <T> List<T> identify(RuleKind kind, List<T> entities) {
        JSONArray rules = new JSONArray();
        entities.forEach(entity -> rules.add(Entities.write(kind, (RuleEntity) entity)));
        String app = entities.isEmpty() ? null : ((RuleEntity) entities.get(0)).getApp();
        List<Long> ids = ids(kind, app, rules);
        for (int i = 0; i < ids.size(); i++) {
            ((RuleEntity) entities.get(i)).setId(ids.get(i));
        }
        return entities;
    }

    private static List<Long> ids(RuleKind kind, String app, JSONArray rules) {
        List<Long> ids = new ArrayList<>();
        Map<String, Integer> seen = new HashMap<>();
        for (int i = 0; i < rules.size(); i++) {
            String content = Entities.normal(kind, rules.getJSONObject(i));
            ids.add(Entities.id(app, kind, content, seen.merge(content, 1, Integer::sum)));
        }
        return ids;
    }

    /**
     * Returns the rule with the given id.
     *
     * @throws NotSaved if it has been changed or deleted since the page was loaded
     */
    RuleEntity find(RuleKind kind, long id, Machines machines) {
        List<Document> documents = new ArrayList<>(unsaved.values());
        watch.values().values().stream()
            .filter(document -> kind.document.equals(document.getString("name")))
            .forEach(document -> documents.add(new Document(kind, document)));
        for (Document document : documents) {
            if (document.kind != kind || document.problem != null) {
                continue;
            }
            for (RuleEntity entity : entities(document, null, null)) {
                if (entity.getId() == id) {
                    JSONObject machine = machines.records().values().stream()
                        .filter(record -> document.app.equals(record.getString("app"))).findAny()
                        .orElseThrow(() -> new NotSaved("no machine of " + document.app + " is registered any more."));
                    return entities(document, machine.getString("ip"), machine.getInteger("port")).stream()
                        .filter(found -> found.getId() == id).findFirst().get();
                }
            }
        }
        throw changed(null);
    }

    /**
     * Saves a rule: adds it if it has no id yet, and otherwise changes the rule with that id.
     *
     * @param initial the result of {@link Adoption#prepareChange}
     */
    void save(RuleKind kind, RuleEntity entity, String initial, String by) {
        JSONObject rule = Entities.write(kind, entity);
        Entities.number(rule);
        change(kind, entity.getApp(), initial, by, rules -> {
            if (entity.getId() == null) {
                return rules.add(rule);
            }
            int index = ids(kind, entity.getApp(), rules).indexOf(entity.getId());
            return index >= 0 && rules.set(index, Entities.edit(kind, rules.getJSONObject(index), rule)) != null;
        });
        entity.setId(Entities.id(entity.getApp(), kind, Entities.normal(kind, rule), 1));
    }

    /** @param initial the result of {@link Adoption#prepareChange} */
    void delete(RuleKind kind, String app, long id, String initial, String by) {
        change(kind, app, initial, by, rules -> {
            int index = ids(kind, app, rules).indexOf(id);
            return index >= 0 && rules.remove(index) != null;
        });
    }

    /**
     * Applies {@code edit} to the current rules. Retries if someone else changes them concurrently.
     *
     * @param initial the rules to start from if there is no rule document, or null if the document must exist
     * @param edit    returns false if the rule to change does not exist
     */
    private void change(RuleKind kind, String app, String initial, String by, Predicate<JSONArray> edit) {
        String written = null;
        try {
            for (int i = 0; i < ATTEMPTS_MAX; i++) {
                Document current = read(kind, app, TIMEOUT_MS);
                if (current != null && current.text.equals(written)) {
                    return; // The write succeeded, although its response was lost.
                }
                if (current == null && initial == null) {
                    throw changed(null);
                }
                Document base = current == null ? new Document(kind, app, initial) : current;
                if (base.problem != null) {
                    throw new NotSaved("nothing was saved, because the current rules are invalid: " + base.problem
                        + ". Restore an earlier version: /roster.html");
                }
                JSONArray rules = kind.parse(base.text);
                if (!edit.test(rules)) {
                    throw changed(current);
                }
                String problem = new Document(kind, app, rules).problem;
                if (problem != null) {
                    throw new NotSaved("nothing was saved: " + problem);
                }
                written = rules.toJSONString();
                if (put(app, kind.document, written, current == null ? 0 : current.revision, by)) {
                    unsaved.remove(Mirror.key(app, kind.document));
                    return;
                }
            }
        } catch (IOException e) {
            throw new NotSaved((written == null ? "nothing was saved: "
                : "the rules may not have been saved; reload the page to check. Cause: ") + e.getMessage());
        }
        throw new NotSaved("nothing was saved, because others kept changing these rules. Try again.");
    }

    /**
     * Returns the error for a rule that was changed or deleted since the page was loaded. If the document {@code
     * current} is not null, the message says who last changed it and when.
     */
    private static NotSaved changed(Document current) {
        return new NotSaved("this rule was changed or deleted since the page was loaded"
            + (current == null ? "" : "; the last change was by " + current.by + " at " + current.changedAt)
            + ". Reload the page and repeat your change. All versions are at /roster.html");
    }

    /**
     * Writes a document if it is still at {@code revision}. Revision 0 means that the document must not exist yet.
     *
     * @return false if somebody else has changed it
     */
    boolean put(String app, String name, String text, long revision, String by) throws IOException {
        Nodes.Response response = nodes.send("PUT", path(app, name) + "?by=" + Nodes.encode(by), TIMEOUT_MS,
            "application/json", text,
            revision == 0 ? "If-None-Match" : "If-Match", revision == 0 ? "*" : "\"r" + revision + "\"");
        if (response.status == 412) {
            return false;
        }
        if (response.status >= 400) {
            throw new NotSaved("nothing was saved: " + JSON.parseObject(response.body).getString("detail"));
        }
        return true;
    }

    /**
     * Replaces the current rules with an earlier version.
     *
     * @param replaces revision of the rules that the user agreed to replace, or 0 if the document was deleted
     */
    void restore(RuleKind kind, String app, Document earlier, long replaces, String by) {
        if (earlier.problem != null) {
            throw new NotSaved("nothing was restored: " + earlier.problem);
        }
        try {
            if (!put(app, kind.document, earlier.text, replaces, by)) {
                throw new NotSaved("nothing was restored, because these rules have changed since the page was loaded. "
                    + "Look at the current version, then try again.");
            }
        } catch (IOException e) {
            throw new NotSaved("the version may not have been restored; reload the page to check. Cause: " + e.getMessage());
        }
    }

    /** Returns the latest changes to an app's documents, newest first, in the format used by {@code GET /v1/events}. */
    JSONArray history(String app) {
        return changes(app, "");
    }

    /** Returns the changes made to an app's documents at the given revision, in the same format as {@link #history}. */
    JSONArray changesAt(String app, long revision) {
        return changes(app, "&since=" + (revision - 1) + "&until=" + revision);
    }

    private JSONArray changes(String app, String range) {
        String path = "/v1/events?kind=document&app=" + Nodes.encode(app) + range;
        long started = System.nanoTime();
        JSONArray events = new JSONArray();
        String cursor = "";
        try {
            // A page can be short or empty although more follow, because a node searches for only a second per request.
            do {
                String page = path + "&limit=" + (HISTORY_MAX - events.size()) + cursor;
                Nodes.Response response = nodes.send("GET", page, TIMEOUT_MS);
                if (response.status != 200) {
                    throw new IOException(response.toString());
                }
                JSONObject json = JSON.parseObject(response.body, Feature.OrderedField);
                events.addAll(json.getJSONArray("events"));
                String next = json.getString("next_cursor");
                cursor = next == null ? null : "&cursor=" + Nodes.encode(next);
            } while (cursor != null && events.size() < HISTORY_MAX
                && System.nanoTime() - started < HISTORY_SEARCH_NANOS);
            return events;
        } catch (IOException e) {
            throw new NotSaved("the history cannot be read now: " + e.getMessage());
        }
    }
}
