package roster.client;

import static org.junit.jupiter.api.Assertions.assertNotNull;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;

/** A node whose responses a test decides. All JSON is written with single quotes. */
final class FakeNode implements AutoCloseable {
    /** The reports of a worker: the last segment of the path, and the body. */
    final BlockingQueue<String> reports = new LinkedBlockingQueue<>();
    /** The queries of the watches, without the subscriber's id. */
    final BlockingQueue<String> watches = new LinkedBlockingQueue<>();
    /** The response to a read of a worker's shards or of an election, which is at revision 10. */
    volatile String state = "{'shards':[]}";
    /** Whether the node is of a version that accepts no errors in a release. */
    volatile boolean isOld;
    /** Whether the node has stopped sending anything on its watches. */
    volatile boolean isSilent;
    /** Whether the node accepts new requests. Its open watches go on in any case. */
    volatile boolean isReady = true;
    /** The number of requests for {@code /readyz}. */
    final AtomicInteger checks = new AtomicInteger();
    /** For each open request for {@code /v1/changes}, the latch that lets the node respond. */
    final BlockingQueue<CountDownLatch> longPolls = new LinkedBlockingQueue<>();

    private final ExecutorService threads = Executors.newCachedThreadPool();
    private final HttpServer server = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
    private volatile BlockingQueue<String> newestWatch;

    FakeNode() throws IOException {
        server.setExecutor(threads);
        server.createContext("/", this::handle);
        server.start();
    }

    /** Waits for the next item of a queue. */
    static <T> T next(BlockingQueue<T> queue) throws InterruptedException {
        T item = queue.poll(30, TimeUnit.SECONDS);
        assertNotNull(item, "nothing has happened");
        return item;
    }

    String address() {
        return "127.0.0.1:" + server.getAddress().getPort();
    }

    /** Sends lines on the newest watch. */
    void send(String... lines) {
        newestWatch.add(String.join("\n", lines) + "\n");
    }

    void sendInitialState() {
        send("{'event':'initial-state-begin'}", "{'event':'initial-state-end','revision':10}");
    }

    private void handle(HttpExchange exchange) throws IOException {
        String path = exchange.getRequestURI().getPath();
        String body = new String(exchange.getRequestBody().readAllBytes(), StandardCharsets.UTF_8).replace('"', '\'');
        exchange.getResponseHeaders().set("Roster-Revision", "10");
        if (path.equals("/readyz")) {
            checks.incrementAndGet();
        }
        if (!isReady) {
            respond(exchange, 503, "{'code':'not-ready','retryable':true,'outcome':'none'}");
        } else if (path.equals("/v1/changes")) {
            hold(exchange);
        } else if (path.equals("/v1/watch")) {
            stream(exchange);
        } else if (path.startsWith("/v1/apps/")) {
            respond(exchange, 200, "{'revision':1,'incarnation':1,'ttl':'60s','heartbeat_interval':'20s'}");
        } else if (exchange.getRequestMethod().equals("GET")) {
            respond(exchange, 200, state);
        } else if (isOld && body.contains("'error'")) {
            respond(exchange, 400, "{'code':'unknown-field','retryable':false,'outcome':'not-applied'}");
        } else {
            reports.add(path.substring(path.lastIndexOf('/') + 1) + " " + body);
            respond(exchange, 200, "{'results':[]}");
        }
    }

    private void hold(HttpExchange exchange) throws IOException {
        CountDownLatch changed = new CountDownLatch(1);
        longPolls.add(changed);
        try {
            changed.await();
            respond(exchange, 200, "{}");
        } catch (InterruptedException e) {
            // The node is closed.
        }
    }

    private void stream(HttpExchange exchange) throws IOException {
        BlockingQueue<String> lines = new LinkedBlockingQueue<>();
        newestWatch = lines;
        watches.add(exchange.getRequestURI().getQuery().replaceFirst("subscriber=[^&]+", "subscriber"));
        exchange.sendResponseHeaders(200, 0);
        try (exchange) {
            while (true) {
                String line = lines.poll(200, TimeUnit.MILLISECONDS);
                if (!isSilent) {
                    write(exchange, line == null ? "{'event':'keep-alive'}\n" : line);
                }
            }
        } catch (InterruptedException e) {
            // The node is closed.
        }
    }

    private static void respond(HttpExchange exchange, int status, String json) throws IOException {
        exchange.sendResponseHeaders(status, 0);
        write(exchange, json);
        exchange.close();
    }

    private static void write(HttpExchange exchange, String json) throws IOException {
        exchange.getResponseBody().write(json.replace('\'', '"').getBytes(StandardCharsets.UTF_8));
        exchange.getResponseBody().flush();
    }

    @Override
    public void close() {
        server.stop(0);
        threads.shutdownNow();
    }
}
