package drivers;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * A node with the set "rooms" of two shards. A test tells the router and each worker separately who holds them, so it
 * can make them disagree. All JSON is written with single quotes.
 */
final class ScriptedNode implements AutoCloseable {
    static final String ROUTER = "router";

    private final ExecutorService threads = Executors.newCachedThreadPool();
    private final HttpServer server = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
    /** The lines that are due on the watch of the router, or of a worker. */
    private final Map<String, BlockingQueue<String>> watches = new ConcurrentHashMap<>();
    private final AtomicInteger revision = new AtomicInteger(10);

    ScriptedNode() throws IOException {
        linesOf(ROUTER).add("{'event':'initial-state-begin'}\n{'event':'initial-state-end','revision':10}");
        server.setExecutor(threads);
        server.createContext("/", this::handle);
        server.start();
    }

    String address() {
        return "127.0.0.1:" + server.getAddress().getPort();
    }

    void register(String worker, int port) {
        send(ROUTER, "'event':'put','kind':'instance','id':'%s','value':{'ip':'127.0.0.1','port':%d,'incarnation':1}".formatted(worker, port));
    }

    void deregister(String worker) {
        send(ROUTER, "'event':'delete','kind':'instance','id':'%s'".formatted(worker));
    }

    /** Tells the router or a worker of an assignment. */
    void assign(String watcher, int shard, String worker, int token, boolean isRevoking) {
        String value = "{'fencing_token':%d,'revoking':%b,'key_shards':2}".formatted(token, isRevoking);
        send(watcher, "'event':'put','kind':'worker','id':'%s','set':'rooms','shard':'%d','value':%s".formatted(worker, shard, value));
    }

    private void send(String watcher, String fields) {
        linesOf(watcher).add("{%s,'revision':%d}".formatted(fields, revision.incrementAndGet()));
    }

    private BlockingQueue<String> linesOf(String watcher) {
        return watches.computeIfAbsent(watcher, _ -> new LinkedBlockingQueue<>());
    }

    private void handle(HttpExchange exchange) throws IOException {
        String path = exchange.getRequestURI().getPath();
        exchange.getRequestBody().readAllBytes();
        exchange.getResponseHeaders().set("Roster-Revision", "10");
        exchange.sendResponseHeaders(200, 0);
        try (exchange) {
            if (path.equals("/v1/watch")) {
                String query = exchange.getRequestURI().getQuery();
                stream(exchange, linesOf(query.contains("&id=") ? query.replaceFirst(".*&id=([^&]+).*", "$1") : ROUTER));
            } else if (path.startsWith("/v1/apps/")) {
                write(exchange, "{'revision':1,'incarnation':1,'ttl':'60s','heartbeat_interval':'20s'}");
            } else if (path.equals("/v1/shard-sets/rooms")) {
                write(exchange, "{'workers':'workers','route_keys':true,'counts':{'shards':2}}");
            } else {
                write(exchange, "{'shards':[],'results':[]}");
            }
        }
    }

    private static void stream(HttpExchange exchange, BlockingQueue<String> lines) throws IOException {
        try {
            while (true) {
                String line = lines.poll(200, TimeUnit.MILLISECONDS);
                write(exchange, line == null ? "{'event':'keep-alive'}" : line);
            }
        } catch (InterruptedException e) {
            // The node is closed.
        }
    }

    private static void write(HttpExchange exchange, String json) throws IOException {
        exchange.getResponseBody().write((json.replace('\'', '"') + "\n").getBytes(UTF_8));
        exchange.getResponseBody().flush();
    }

    @Override
    public void close() {
        server.stop(0);
        threads.shutdownNow();
    }
}
