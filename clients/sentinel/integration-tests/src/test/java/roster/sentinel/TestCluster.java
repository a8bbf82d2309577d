package roster.sentinel;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import roster.client.Nodes;

/** A three-node cluster that runs the binary that ROSTER_BINARY names, on free ports. */
final class TestCluster implements AutoCloseable {
    /** Time after which a machine without heartbeats is evicted. */
    static final Duration TTL = Duration.ofSeconds(45);

    private static final Pattern NODE = Pattern.compile("node \\d+ +http://(\\S+) +\\(pid (\\d+)\\)");

    /** Addresses of the nodes, {@code host:port}. */
    final List<String> addresses = new ArrayList<>();
    private final List<Long> pids = new ArrayList<>();
    private final Process dev;

    TestCluster() throws Exception {
        String binary = System.getenv("ROSTER_BINARY");
        assumeTrue(binary != null, "ROSTER_BINARY is not set");
        Path log = Files.createTempFile(Path.of("target"), "roster", ".log");
        ProcessBuilder builder = new ProcessBuilder(
            binary, "dev", "--api-port", "0", "--peer-port", "0", "--log", "warn");
        builder.redirectErrorStream(true).redirectOutput(log.toFile());
        builder.environment().put("ROSTER_SENTINEL_TTL", TTL.toSeconds() + "s");
        dev = builder.start();
        Runtime.getRuntime().addShutdownHook(new Thread(dev::destroy));
        eventually("the cluster is ready", Duration.ofSeconds(60), () -> {
            if (!dev.isAlive()) {
                throw new AssertionError("roster dev exited: " + Files.readString(log));
            }
            return Files.readString(log).contains("Stop with Ctrl-C");
        });
        Matcher nodes = NODE.matcher(Files.readString(log));
        while (nodes.find()) {
            addresses.add(nodes.group(1));
            pids.add(Long.valueOf(nodes.group(2)));
        }
        assertEquals(3, addresses.size());
    }

    /** All addresses, separated by commas. */
    String nodes() {
        return String.join(",", addresses);
    }

    /** Returns a new client that begins at the first node. */
    Nodes client() {
        return new Nodes(nodes(), null, null, false);
    }

    /** Kills a node with SIGKILL. The node is not started again. */
    void kill(int node) {
        ProcessHandle.of(pids.get(node)).ifPresent(ProcessHandle::destroyForcibly);
    }

    JSONObject get(String path) throws IOException {
        return JSON.parseObject(client().send("GET", path, 5_000).body);
    }

    /** Writes a document, whether or not it contains valid Sentinel rules. */
    void putDocument(String app, String name, String text) throws IOException {
        String path = "/v1/apps/" + Nodes.encode(app) + "/documents/" + name + "?by=test";
        Nodes.Response response = client().send("PUT", path, 5_000, "application/json", text);
        assertEquals(2, response.status / 100, response.body);
    }

    @Override
    public void close() throws InterruptedException {
        dev.destroy();
        dev.waitFor();
    }

    /** Waits until a condition holds. A check that throws an exception is retried. */
    static void eventually(String condition, Duration limit, Callable<Boolean> check) throws InterruptedException {
        long deadline = System.nanoTime() + limit.toNanos();
        Exception last = null;
        while (System.nanoTime() < deadline) {
            try {
                if (check.call()) {
                    return;
                }
                last = null;
            } catch (Exception e) {
                last = e;
            }
            Thread.sleep(100);
        }
        throw new AssertionError("not within " + limit + ": " + condition, last);
    }
}
