package roster.client;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.io.UnsupportedEncodingException;
import java.net.ConnectException;
import java.net.HttpURLConnection;
import java.net.SocketTimeoutException;
import java.net.URL;
import java.net.URLDecoder;
import java.net.URLEncoder;
import java.net.UnknownHostException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLHandshakeException;

/**
 * An HTTP client for the nodes of a Roster cluster. A request goes to the node that responded most recently, and fails
 * over to the next node. The client periodically discovers the cluster's other nodes, and tries them after the
 * configured nodes. After a failover, it returns to an earlier node of its list once that is ready again.
 *
 * <p>{@link Roster} is built on this class. Use this class directly for API operations that {@link Roster} has no
 * method for.
 *
 * <p>If a node rejects the token, the client rereads the token file, and retries once if the token has changed. If the
 * node still rejects it, the client asks each other node once, and moves to one that is current with the leader and
 * accepts the token. If a TLS handshake fails, the client rereads the CA file before the next handshake.
 */
public final class Nodes {
    /**
     * How often in a row a request is sent again because a node has overruled the rejection of its token. More than
     * once is needed only if a load balancer sends the request back to the node that rejects it.
     */
    static final int OVERRULES_MAX = 3;
    private static final int CONNECT_TIMEOUT_MS = 2_000;
    private static final int RESPONSE_BYTES_MAX = 64 << 20;
    private static final long READ_MEMBERS_EVERY_NS = TimeUnit.MINUTES.toNanos(5);
    /** The minimum time between two checks for an earlier endpoint to return to. */
    private static final long RETURN_CHECK_EVERY_MS = 30_000;

    private final List<String> configured = new ArrayList<>();
    /** The configured nodes, followed by the other nodes of the cluster. */
    private volatile List<String> urls = configured;
    private final Credentials credentials;
    /** True from when a node rejects the token until a node that is current with the leader accepts it. */
    private volatile boolean isTokenRejected;
    private volatile int current;
    private final AtomicLong readMembersAt = new AtomicLong(System.nanoTime());
    final AtomicLong returnCheckAtMs = new AtomicLong(nextReturnCheckMs());
    private volatile int returns;

    /** Creates a client that sends no token, and trusts the CAs of the JVM's trust store. */
    public Nodes(String addresses) {
        this(addresses, null, null);
    }

    /** Creates a client that shuffles the addresses. See {@link #Nodes(String, String, String, boolean)}. */
    public Nodes(String addresses, String tokenFile, String caFile) {
        this(addresses, tokenFile, caFile, true);
    }

    /**
     * @param addresses the nodes, separated by commas: {@code https://host:port}, or {@code http://host:port} without
     *                  TLS. An address without a scheme uses TLS if there is a token or a CA file
     * @param tokenFile file with the token; null for none
     * @param caFile    PEM file with the CAs of the nodes' certificates; null for the JVM's trust store
     * @param shuffle   true to put the addresses in a random order, so that clients spread over the nodes; false to keep
     *                  their order, for example to prefer a nearby node
     * @throws IllegalArgumentException if there is no address, or if only some addresses use TLS
     */
    public Nodes(String addresses, String tokenFile, String caFile, boolean shuffle) {
        credentials = new Credentials(tokenFile, caFile);
        // TLS is the default with credentials, so that no token is sent in the clear by mistake.
        String scheme = credentials.isEmpty() ? "http://" : "https://";
        for (String address : addresses == null ? new String[0] : addresses.split(",")) {
            String trimmed = address.trim().replaceAll("/+$", "");
            if (!trimmed.isEmpty()) {
                configured.add(trimmed.contains("://") ? trimmed : scheme + trimmed);
            }
        }
        if (configured.isEmpty()) {
            throw new IllegalArgumentException("no Roster node is configured; set for example host1:7400,host2:7400");
        }
        long secure = configured.stream().filter(url -> url.startsWith("https://")).count();
        if (secure > 0 && secure < configured.size()) {
            throw new IllegalArgumentException("only some Roster nodes use TLS; begin all addresses with https://");
        }
        if (shuffle) {
            Collections.shuffle(configured);
        }
    }

    /** A streaming response, and the node that sends it. */
    static final class Stream {
        final String node;
        final InputStream body;

        Stream(String node, InputStream body) {
            this.node = node;
            this.body = body;
        }
    }

    /** The response of a node. */
    public static final class Response {
        public final int status;
        public final String body;
        /** The revision that was read or written, or null if the server is not Roster. */
        public final String revision;
        /** The {@code Retry-After} header in seconds; 0 if it is absent. */
        final int retryAfter;

        Response(int status, String body, String revision, int retryAfter) {
            this.retryAfter = retryAfter;
            this.status = status;
            this.body = body;
            this.revision = revision;
        }

        /** Returns whether a Roster node, and not some other server, has rejected the token. */
        boolean rejectsToken() {
            return status == HttpURLConnection.HTTP_UNAUTHORIZED && revision != null;
        }

        /** Formats the status and the error detail for a log line or an error message. */
        @Override
        public String toString() {
            return rejection(status, body);
        }
    }

    /** Sends a request without a body. */
    public Response send(String method, String path, int timeoutMs) throws IOException {
        return send(method, path, timeoutMs, null, null);
    }

    /**
     * Sends a request to one node after another, until one responds with a status below 500. A redirect is not
     * followed, and counts as a failure of the node. This method ignores interrupts, so that an interrupted thread can
     * still clean up.
     *
     * @param timeoutMs maximum time for each node to respond
     * @param body      may be null
     * @param headers   pairs of names and values
     * @throws IOException if no node responded; the message gives the reason for each node
     */
    public Response send(String method, String path, int timeoutMs, String contentType, String body, String... headers)
        throws IOException {
        for (int overrules = 0; ; overrules++) {
            Response response = sendToAny(method, path, timeoutMs, contentType, body, headers);
            if (!response.rejectsToken() || !overrule(current(), timeoutMs) || overrules == OVERRULES_MAX) {
                return response;
            }
        }
    }

    private Response sendToAny(String method, String path, int timeoutMs, String contentType, String body, String... headers)
        throws IOException {
        List<String> urls = this.urls;
        int returnsBefore = returns;
        int first = current;
        StringBuilder failures = new StringBuilder();
        for (int i = 0; i < urls.size(); i++) {
            int node = (first + i) % urls.size();
            String url = urls.get(node);
            try {
                Response response = sendTo(url, method, path, timeoutMs, contentType, body, headers);
                if (response.status < 500 && response.status / 100 != 3) {
                    stayWith(node, returnsBefore);
                    return response;
                }
                describe(failures, url, response.toString());
            } catch (IOException e) {
                describe(failures, url, reason(e));
            }
        }
        throw new IOException("no response from " + failures);
    }

    /** Sends a request to one node. */
    Response sendTo(String url, String method, String path, int timeoutMs, String contentType, String body,
                    String... headers) throws IOException {
        HttpURLConnection connection = openRequest(url, method, path, timeoutMs, contentType, body, headers);
        int status = connection.getResponseCode();
        String responseBody = read(status < 400 ? connection.getInputStream() : connection.getErrorStream());
        if (status < 500 && status / 100 != 3) {
            recordResponse(url);
        }
        return new Response(status, responseBody, connection.getHeaderField("Roster-Revision"),
            connection.getHeaderFieldInt("Retry-After", 0));
    }

    /** Returns the node to try first. */
    String current() {
        List<String> urls = this.urls;
        return urls.get(current % urls.size());
    }

    int count() {
        return urls.size();
    }

    /** Returns how often the client has returned to an earlier endpoint. Watches follow each return. */
    int returns() {
        return returns;
    }

    /** Fails over from the failed node to the next one, unless another request has already done so. */
    synchronized void leave(String failed) {
        if (current().equals(failed)) {
            moveTo((current + 1) % urls.size());
        }
    }

    /**
     * Called when a node has rejected the token. Asks each other node once, and returns whether one of them accepts the
     * token. That node is tried first from then on.
     */
    boolean overrule(String rejecting, int timeoutMs) {
        isTokenRejected = true;
        List<String> urls = this.urls;
        int first = urls.indexOf(rejecting) + 1;
        // A single address may be a load balancer, so it counts as three nodes.
        int others = urls.size() == 1 ? 2 : urls.size() - 1;
        for (int i = 0; i < others; i++) {
            int node = (first + i) % urls.size();
            try {
                HttpURLConnection failed = confirmToken(urls.get(node), timeoutMs);
                if (failed == null) {
                    current = node;
                    return true;
                }
                failed.disconnect();
            } catch (IOException e) {
                // A node that does not respond overrules nothing.
            }
        }
        return false;
    }

    /**
     * Checks the token with a linearizable read, which succeeds only on a node that is current with the leader. Returns
     * null if the node accepts the token, and otherwise the connection with its error response.
     */
    private HttpURLConnection confirmToken(String url, int timeoutMs) throws IOException {
        HttpURLConnection connection = exchange(url, "GET", "/v1/whoami", Math.min(timeoutMs, CONNECT_TIMEOUT_MS), null, null);
        if (connection.getResponseCode() != HttpURLConnection.HTTP_OK) {
            return connection;
        }
        read(connection.getInputStream());
        isTokenRejected = false;
        return null;
    }

    /**
     * Opens a streaming response, such as a watch, on the first node that accepts the request. Reading from the stream
     * fails if no data arrives for {@code silenceMs}.
     *
     * @throws RosterException if no node accepts the request and at least one rejects it with a non-retryable error
     */
    Stream open(String path, int silenceMs, String... headers) throws IOException {
        for (int overrules = 0; ; overrules++) {
            try {
                return openOnAny(path, silenceMs, headers);
            } catch (RosterException e) {
                if (!e.rejectsToken() || !overrule(current(), silenceMs) || overrules == OVERRULES_MAX) {
                    throw e;
                }
            }
        }
    }

    private Stream openOnAny(String path, int silenceMs, String... headers) throws IOException {
        List<String> urls = this.urls;
        int returnsBefore = returns;
        int first = current;
        StringBuilder failures = new StringBuilder();
        RosterException rejection = null;
        for (int i = 0; i < urls.size(); i++) {
            int node = (first + i) % urls.size();
            String url = urls.get(node);
            try {
                // A connection has a single timeout for the response headers and for later reads. So probe the node
                // with a short request first, to detect quickly that it is unresponsive.
                if (silenceMs > CONNECT_TIMEOUT_MS) {
                    sendTo(url, "GET", "/v1/node", CONNECT_TIMEOUT_MS, null, null);
                }
                HttpURLConnection connection = openRequest(url, "GET", path, silenceMs, null, null, headers);
                if (connection.getResponseCode() == 200) {
                    stayWith(node, returnsBefore);
                    recordResponse(url);
                    return new Stream(url, connection.getInputStream());
                }
                Response response = new Response(connection.getResponseCode(), read(connection.getErrorStream()), null, 0);
                describe(failures, url, response.toString());
                RosterException latest = finalRejection(url, response);
                if (latest != null && latest.rejectsToken()) {
                    current = node;
                    rejection = latest;
                    break;
                }
                // Try the other nodes anyway: a partitioned node does not know the newest grants.
                rejection = rejection == null ? latest : rejection;
            } catch (IOException e) {
                describe(failures, url, reason(e));
            }
        }
        throw rejection != null ? rejection : new IOException("no response from " + failures);
    }

    /**
     * Returns the non-retryable error in a response, or null if the error is retryable or does not come from Roster.
     */
    private static RosterException finalRejection(String url, Response response) {
        try {
            RosterException rejection = Call.rejection(url, response, JsonParser.parseString(response.body).getAsJsonObject());
            return rejection.isRetryable ? null : rejection;
        } catch (RuntimeException e) {
            return null;
        }
    }

    /**
     * Makes the next request begin at a node that has responded. A request that began before a return, such as a long
     * poll, does not undo that return.
     */
    private synchronized void stayWith(int node, int returnsBefore) {
        if (returns == returnsBefore) {
            moveTo(node);
        }
    }

    private void moveTo(int node) {
        boolean fallsBackToLearned = current < configured.size() && node >= configured.size();
        current = node;
        if (fallsBackToLearned) {
            returnCheckAtMs.set(Call.nowMs());
        }
    }

    /** Records that a node has ended a watch because the token is no longer authorized, and rereads the token file. */
    void recordLossOfAccess() {
        isTokenRejected = true;
        credentials.readAgain(null);
    }

    /** Percent-encodes a name for use as a path segment or as a query parameter value. */
    public static String encode(String text) {
        try {
            return URLEncoder.encode(text, "UTF-8").replace("+", "%20");
        } catch (UnsupportedEncodingException e) {
            throw new IllegalStateException(e);
        }
    }

    /** Reverses {@link #encode}. */
    public static String decode(String text) {
        try {
            return URLDecoder.decode(text.replace("+", "%2B"), "UTF-8");
        } catch (UnsupportedEncodingException e) {
            throw new IllegalStateException(e);
        }
    }

    /** Joins an IP address or host name with a port. An IPv6 address is enclosed in brackets. */
    public static String address(String host, Integer port) {
        return (host != null && host.contains(":") ? "[" + host + "]" : host) + ":" + port;
    }

    @Override
    public String toString() {
        return String.join(",", urls);
    }

    /** Records that a node has responded, and starts the background work that is due. */
    void recordResponse(String source) {
        readMembersIfDue(source);
        long due = returnCheckAtMs.get();
        if (Call.nowMs() >= due && returnCheckAtMs.compareAndSet(due, nextReturnCheckMs()) && current > 0) {
            Background.start("return", this::returnToFirstReady);
        }
    }

    /** Adds jitter, so that the clients of a restarted node do not return together. */
    private static long nextReturnCheckMs() {
        return Call.nowMs() + RETURN_CHECK_EVERY_MS + Call.random(RETURN_CHECK_EVERY_MS);
    }

    /** Returns to the first configured node that is ready and comes before the current one. */
    private void returnToFirstReady() {
        for (int node = 0; node < Math.min(current % count(), configured.size()); node++) {
            if (isReady(configured.get(node))) {
                synchronized (this) {
                    current = node;
                    returns++;
                }
                return;
            }
        }
    }

    private boolean isReady(String url) {
        try {
            return sendTo(url, "GET", "/readyz", CONNECT_TIMEOUT_MS, null, null).status == HttpURLConnection.HTTP_OK;
        } catch (IOException e) {
            return false;
        }
    }

    /** Starts a background thread that asks the node {@code source} for the cluster's members, if a refresh is due. */
    private void readMembersIfDue(String source) {
        long now = System.nanoTime();
        long due = readMembersAt.get();
        if (now - due >= 0 && readMembersAt.compareAndSet(due, now + READ_MEMBERS_EVERY_NS)) {
            Thread thread = new Thread(() -> readMembers(source), "roster-nodes");
            thread.setDaemon(true);
            thread.start();
        }
    }

    private void readMembers(String source) {
        List<String> all = new ArrayList<>(configured);
        try {
            if (credentials.token() != null && !source.startsWith("https:")) {
                return; // Never send the token in the clear to addresses that the user has not configured.
            }
            JsonObject cluster = get(source, "/v1/cluster");
            String scheme = source.substring(0, source.indexOf("://") + 3);
            for (JsonElement item : cluster.getAsJsonArray("nodes")) {
                JsonObject member = item.getAsJsonObject();
                String url = scheme + member.get("api").getAsString();
                if (!all.contains(url) && isNode(url, cluster.get("cluster_id"), member.get("id"))) {
                    all.add(url);
                }
            }
            urls = all;
        } catch (IOException | RuntimeException e) {
            // Keep the current list of nodes until the next refresh.
        }
    }

    /**
     * Returns whether the node at {@code url} is the member {@code id} of the given cluster. The check is needed
     * because, if this client connects through a proxy, a member's advertised address may be unreachable or lead to
     * another cluster.
     */
    private boolean isNode(String url, JsonElement cluster, JsonElement id) {
        try {
            JsonObject node = get(url, "/v1/node");
            return cluster.equals(node.get("cluster_id")) && id.equals(node.get("id"));
        } catch (IOException | RuntimeException e) {
            return false;
        }
    }

    private JsonObject get(String url, String path) throws IOException {
        String json = read(openRequest(url, "GET", path, CONNECT_TIMEOUT_MS, null, null).getInputStream());
        return JsonParser.parseString(json).getAsJsonObject();
    }

    /**
     * Sends a request to one node and waits for the response headers.
     *
     * <p>While a rejection of the token stands, the node must first overrule it. Otherwise a node that is cut off, and
     * has not heard of a revocation, would still serve the request.
     */
    private HttpURLConnection openRequest(String url, String method, String path, int timeoutMs, String contentType, String body,
                                  String... headers) throws IOException {
        HttpURLConnection failed = isTokenRejected ? confirmToken(url, timeoutMs) : null;
        return failed != null ? failed : exchange(url, method, path, timeoutMs, contentType, body, headers);
    }

    /** Like {@link #openRequest}, but ignores earlier rejections of the token. */
    private HttpURLConnection exchange(String url, String method, String path, int timeoutMs, String contentType, String body,
                                       String... headers) throws IOException {
        boolean isRetry = false;
        while (true) {
            HttpURLConnection connection = (HttpURLConnection) new URL(url + path).openConnection();
            credentials.secure(connection);
            connection.setRequestMethod(method);
            connection.setConnectTimeout(Math.min(CONNECT_TIMEOUT_MS, timeoutMs));
            connection.setReadTimeout(timeoutMs);
            connection.setUseCaches(false);
            // Redirects could send the token to another server.
            connection.setInstanceFollowRedirects(false);
            for (int i = 0; i < headers.length; i += 2) {
                connection.setRequestProperty(headers[i], headers[i + 1]);
            }
            String token = credentials.token();
            if (token != null) {
                connection.setRequestProperty("Authorization", "Bearer " + token);
            }
            if (body != null) {
                connection.setRequestProperty("Content-Type", contentType);
                connection.setDoOutput(true);
            }
            connect(connection);
            if (body != null) {
                try (OutputStream out = connection.getOutputStream()) {
                    out.write(body.getBytes(StandardCharsets.UTF_8));
                }
            }
            int status = connection.getResponseCode();
            boolean isRejected = status == HttpURLConnection.HTTP_UNAUTHORIZED || status == HttpURLConnection.HTTP_FORBIDDEN;
            if (!isRejected || isRetry || !credentials.readAgain(token)) {
                return connection;
            }
            read(connection.getErrorStream());
            isRetry = true;
        }
    }

    private void connect(HttpURLConnection connection) throws IOException {
        try {
            connection.connect();
        } catch (SSLException e) {
            credentials.readCasAgain();
            throw e;
        }
    }

    private static String rejection(int status, String body) {
        String detail = body;
        try {
            detail = JsonParser.parseString(body).getAsJsonObject().get("detail").getAsString();
        } catch (RuntimeException e) {
            // The body is not one of Roster's JSON errors, so report it as it is.
        }
        return "HTTP " + status + " " + detail;
    }

    /** Describes a connection failure in plain words, for a log line or an error message. */
    static String reason(IOException failure) {
        if (failure instanceof SSLHandshakeException
            && String.valueOf(failure.getMessage()).contains("certification path")) {
            return "its certificate was not issued by a trusted CA; set roster.ca-file to the ca.crt of the cluster";
        }
        return failure instanceof ConnectException ? "not running or not reachable"
            : failure instanceof SocketTimeoutException ? "timed out"
            : failure instanceof UnknownHostException ? "unknown host name"
            : failure.toString();
    }

    private static void describe(StringBuilder failures, String url, String failure) {
        failures.append(failures.length() == 0 ? "" : ", ")
            .append(url).append(" (").append(failure.trim()).append(')');
    }

    private static String read(InputStream in) throws IOException {
        if (in == null) {
            return "";
        }
        try (InputStream body = in) {
            ByteArrayOutputStream bytes = new ByteArrayOutputStream();
            byte[] buffer = new byte[8192];
            for (int n = body.read(buffer); n >= 0; n = body.read(buffer)) {
                bytes.write(buffer, 0, n);
                if (bytes.size() > RESPONSE_BYTES_MAX) {
                    throw new IOException("the response is longer than " + RESPONSE_BYTES_MAX + " bytes");
                }
            }
            return new String(bytes.toByteArray(), StandardCharsets.UTF_8);
        }
    }
}
