package roster.sentinel;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static roster.sentinel.TestCluster.eventually;

import com.alibaba.csp.sentinel.node.metric.MetricNode;
import java.io.File;
import java.io.IOException;
import java.net.ServerSocket;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Function;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import roster.client.Nodes;
import roster.sentinel.sample.SampleService;

/** A service in its own process, with the real simple-http transport. */
final class SampleProcess implements AutoCloseable {
    static final String RESOURCE = "checkout";

    final String app;
    final int port;
    private final List<String> command = new ArrayList<>();
    private Process process;

    /**
     * Starts a service with the jar roster-sentinel.
     *
     * @param options additional JVM options
     */
    SampleProcess(String app, String nodes, String... options) throws Exception {
        this(app, nodes, System.getProperty("java.class.path"), freePort(), options);
    }

    /** Starts a service without the jar roster-sentinel. */
    static SampleProcess unmodified(String app, String nodes, String... options) throws Exception {
        String own = "roster-sentinel" + File.separator + "target";
        String classPath = Stream.of(System.getProperty("java.class.path").split(File.pathSeparator))
            .filter(entry -> !entry.contains(own))
            // Use the sample's classes instead of its jar, whose manifest puts roster-sentinel on the class path.
            .map(entry -> entry.replaceFirst("sample-service-[^/]*[.]jar$", "classes"))
            .collect(Collectors.joining(File.pathSeparator));
        return new SampleProcess(app, nodes, classPath, freePort(), options);
    }

    /** Starts a service of another app with this process's address and class path. Stop this process first. */
    SampleProcess successor(String app, String nodes) throws Exception {
        return new SampleProcess(app, nodes, command.get(command.indexOf("-cp") + 1), port);
    }

    private SampleProcess(String app, String nodes, String classPath, int port, String... options) throws Exception {
        this.app = app;
        this.port = port;
        Path logs = Files.createDirectories(Path.of("target", "sentinel", String.valueOf(port)).toAbsolutePath());
        command.addAll(List.of(
            Path.of(System.getProperty("java.home"), "bin", "java").toString(),
            "-Xmx64m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1",
            "-Dproject.name=" + app,
            "-Dcsp.sentinel.dashboard.server=" + nodes,
            "-Droster.shuffle-endpoints=false",
            "-Dcsp.sentinel.api.port=" + port,
            "-Dcsp.sentinel.heartbeat.client.ip=127.0.0.1",
            "-Dcsp.sentinel.heartbeat.interval.ms=1000",
            "-Dcsp.sentinel.log.dir=" + logs,
            "-DJM.LOG.PATH=" + logs));
        command.addAll(List.of(options));
        command.addAll(List.of("-cp", classPath, SampleService.class.getName(), RESOURCE, "50"));
        Runtime.getRuntime().addShutdownHook(new Thread(() -> process.destroyForcibly()));
        start();
    }

    /** Returns a free port below the ephemeral range, so that no outgoing connection takes it. */
    static int freePort() {
        while (true) {
            int port = ThreadLocalRandom.current().nextInt(15_000, 32_000);
            try (ServerSocket free = new ServerSocket(port)) {
                return free.getLocalPort();
            } catch (IOException e) {
                // Another process uses this port.
            }
        }
    }

    /** Returns the instance id of this service in Roster. */
    String id() {
        return "127.0.0.1:" + port;
    }

    private void start() throws Exception {
        process = new ProcessBuilder(command).redirectErrorStream(true)
            .redirectOutput(ProcessBuilder.Redirect.DISCARD).start();
        eventually(app + " opens its command port", Duration.ofSeconds(30), () -> !command("version").isEmpty());
    }

    /** Kills the process with SIGKILL and restarts it at the same address. */
    void restart() throws Exception {
        kill();
        start();
    }

    /** Sends a command to the HTTP port that Sentinel opens in the service, and returns the response. */
    String command(String command) throws Exception {
        URI uri = URI.create("http://" + id() + "/" + command);
        HttpRequest request = HttpRequest.newBuilder(uri).timeout(Duration.ofSeconds(3)).build();
        return HttpClient.newHttpClient().send(request, HttpResponse.BodyHandlers.ofString()).body();
    }

    /** Replaces the service's rules of one kind, as its own code would. The JSON may have single quotes. */
    void loadRules(String kind, String rules) throws Exception {
        assertEquals("success", command("setRules?type=" + kind + "&data=" + Nodes.encode(rules.replace('\'', '"'))));
    }

    /** Returns the service's logged calls of {@link #RESOURCE} per second, keyed by the second's timestamp in ms. */
    Map<Long, Long> calls(long from, long to) throws Exception {
        return metric(from, to, second -> second.getPassQps() + second.getBlockQps());
    }

    /** Like {@link #calls}, but counts only calls that were not blocked. */
    Map<Long, Long> passed(long from, long to) throws Exception {
        return metric(from, to, MetricNode::getPassQps);
    }

    private Map<Long, Long> metric(long from, long to, Function<MetricNode, Long> count) throws Exception {
        return command("metric?startTime=" + from + "&endTime=" + to + "&identity=" + RESOURCE).lines()
            .filter(line -> line.contains("|")).map(MetricNode::fromThinString)
            .collect(Collectors.toMap(MetricNode::getTimestamp, count, Long::sum));
    }

    /** Stops the process with SIGTERM. */
    void stop() throws InterruptedException {
        process.destroy();
        process.waitFor();
    }

    /** Kills the process with SIGKILL. */
    void kill() throws InterruptedException {
        process.destroyForcibly();
        process.waitFor();
    }

    @Override
    public void close() throws InterruptedException {
        kill();
    }
}
