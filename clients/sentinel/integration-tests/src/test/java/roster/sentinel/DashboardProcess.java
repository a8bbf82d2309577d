package roster.sentinel;

import static roster.sentinel.TestCluster.eventually;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.TypeReference;
import java.io.File;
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
import java.util.stream.Collectors;
import java.util.stream.Stream;
import roster.client.Nodes;

/**
 * A Sentinel dashboard that runs in its own process, with the jar roster-sentinel-dashboard added. Runs the real
 * dashboard if SENTINEL_DASHBOARD_JAR names its jar, or else the imitation in the module dashboard-stand-in.
 */
final class DashboardProcess implements AutoCloseable {
    private static final HttpClient HTTP = HttpClient.newHttpClient();

    final int port = SampleProcess.freePort();
    private final Path output;
    private final Process process;

    DashboardProcess(String nodes) throws Exception {
        this(nodes, Map.of());
    }

    /** @param environment additional environment variables */
    DashboardProcess(String nodes, Map<String, String> environment) throws Exception {
        Path logs = Files.createDirectories(Path.of("target", "sentinel", String.valueOf(port)).toAbsolutePath());
        output = logs.resolve("output.log");
        List<String> command = new ArrayList<>(List.of(
            Path.of(System.getProperty("java.home"), "bin", "java").toString(),
            "-Xmx192m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1",
            "-Dserver.port=" + port,
            "-Droster.nodes=" + nodes,
            "-Droster.shuffle-endpoints=false",
            "-Droster.address=127.0.0.1",
            "-Droster.ttl=3s",
            "-Dauth.enabled=false",
            "-Dlogging.file.name=" + logs.resolve("dashboard.log"),
            "-Dcsp.sentinel.api.port=" + SampleProcess.freePort(),
            "-Dcsp.sentinel.log.dir=" + logs,
            "-DJM.LOG.PATH=" + logs));
        String classPath = System.getProperty("java.class.path");
        String dashboard = System.getenv("SENTINEL_DASHBOARD_JAR");
        if (dashboard == null) {
            command.addAll(List.of("-cp", classPath, "com.alibaba.csp.sentinel.dashboard.DashboardApplication"));
        } else {
            String jar = Stream.of(classPath.split(File.pathSeparator))
                .filter(entry -> entry.contains("roster-sentinel-dashboard" + File.separator)).findFirst().get();
            command.addAll(List.of("-Dloader.path=" + jar, "-cp", dashboard,
                "org.springframework.boot.loader.PropertiesLauncher"));
        }
        ProcessBuilder builder = new ProcessBuilder(command).redirectErrorStream(true)
            .redirectOutput(output.toFile());
        builder.environment().putAll(environment);
        process = builder.start();
        Runtime.getRuntime().addShutdownHook(new Thread(process::destroyForcibly));
    }

    /** Returns the path of the dashboard's own instance in Roster's API. */
    String instance() {
        return "/v1/apps/sentinel-dashboard-workers/instances/127.0.0.1:" + port;
    }

    String log() throws Exception {
        return Files.readString(output);
    }

    /** Calls the dashboard's HTTP API, as its web UI does. */
    JSONObject call(String method, String path, JSONObject body) throws Exception {
        return JSON.parseObject(send(method, path, body).body());
    }

    HttpResponse<String> send(String method, String path, JSONObject body) throws Exception {
        HttpRequest request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + path))
            .timeout(Duration.ofSeconds(20))
            .header("Content-Type", "application/json")
            .method(method, HttpRequest.BodyPublishers.ofString(body == null ? "" : body.toJSONString())).build();
        return HTTP.send(request, HttpResponse.BodyHandlers.ofString());
    }

    /** Returns the ports of an app's machines. */
    List<Integer> machines(String app) throws Exception {
        return machineRecords(app).stream().map(machine -> machine.getInteger("port")).sorted().toList();
    }

    List<JSONObject> machineRecords(String app) throws Exception {
        // Leave slashes in the app's name unencoded, as the dashboard's own JavaScript does.
        String path = "/app/" + Nodes.encode(app).replace("%2F", "/") + "/machines.json";
        List<JSONObject> machines = call("GET", path, null).getObject("data", new TypeReference<>() { });
        return machines == null ? List.of() : machines;
    }

    /** Returns the service's calls per second (passed plus blocked), keyed by timestamp in ms. */
    Map<Long, Long> chart(SampleProcess service, long from, long to) throws Exception {
        String query = "?app=" + service.app + "&identity=" + SampleProcess.RESOURCE + "&startTime=" + from
            + "&endTime=" + to;
        JSONArray seconds = call("GET", "/metric/queryByAppAndResource.json" + query, null).getJSONArray("data");
        return seconds.stream().map(JSONObject.class::cast).collect(Collectors.toMap(
            second -> second.getDate("timestamp").getTime(),
            second -> second.getLong("passQps") + second.getLong("blockQps")));
    }

    JSONArray authorityRules(SampleProcess machine) throws Exception {
        String query = "?app=" + machine.app + "&ip=127.0.0.1&port=" + machine.port;
        return call("GET", "/authority/rules" + query, null).getJSONArray("data");
    }

    /**
     * Returns an authority rule as the dashboard's web UI sends it. The rule blocks the caller named {@code rejected}.
     * Each resource can have one such rule.
     */
    static JSONObject authorityRule(SampleProcess machine, String resource, String rejected) {
        return new JSONObject().fluentPut("app", machine.app).fluentPut("ip", "127.0.0.1")
            .fluentPut("port", machine.port)
            .fluentPut("rule", new JSONObject().fluentPut("resource", resource)
                .fluentPut("limitApp", rejected).fluentPut("strategy", 1));
    }

    void awaitMachines(String app, int count) throws Exception {
        eventually(count + " machines of " + app, Duration.ofSeconds(120), () -> {
            if (!process.isAlive()) {
                throw new AssertionError("the dashboard exited: " + Files.readString(output));
            }
            return machines(app).size() == count;
        });
    }

    /** Kills the process with SIGKILL. */
    @Override
    public void close() throws InterruptedException {
        process.destroyForcibly();
        process.waitFor();
    }
}
