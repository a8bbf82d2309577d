package roster.sentinel;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assumptions.assumeTrue;
import static roster.sentinel.TestCluster.eventually;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.MessageDigest;
import java.security.SecureRandom;
import java.time.Duration;
import java.util.Base64;
import java.util.HexFormat;
import java.util.List;
import java.util.regex.Pattern;
import roster.client.Nodes;

/** One node that requires TLS and tokens, running the binary that ROSTER_BINARY names. */
final class SecuredNode implements AutoCloseable {
    private static final Pattern NODE = Pattern.compile("(https://\\S+) +\\(pid");

    final String url;
    final Path caFile;
    private final Path directory;
    private final Process process;
    /** Calls the node with a token that may do everything. */
    private final Nodes admin;

    SecuredNode() throws Exception {
        String binary = System.getenv("ROSTER_BINARY");
        assumeTrue(binary != null, "ROSTER_BINARY is not set");
        directory = Files.createTempDirectory(Path.of("target"), "secured");
        Path log = directory.resolve("node.log");
        Path data = directory.resolve("data").toAbsolutePath();
        process = new ProcessBuilder(binary, "dev", "--secure", "--nodes=1", "--no-agent", "--api-port=0", "--log=warn",
            "--data-dir=" + data).redirectErrorStream(true).redirectOutput(log.toFile()).start();
        Runtime.getRuntime().addShutdownHook(new Thread(process::destroy));
        eventually("the node is ready", Duration.ofSeconds(60), () -> {
            if (!process.isAlive()) {
                throw new AssertionError("roster dev exited: " + Files.readString(log));
            }
            return Files.readString(log).contains("Stop with Ctrl-C");
        });
        url = NODE.matcher(Files.readString(log)).results().findFirst().orElseThrow().group(1);
        caFile = data.resolve("certs").resolve("ca.crt");
        admin = new Nodes(url, data.resolve("token").toString(), caFile.toString());
    }

    /** Generates a token, writes it to the file, and returns the token. */
    private static String writeToken(Path file, String name) throws IOException {
        byte[] secret = new byte[32];
        new SecureRandom().nextBytes(secret);
        String token = "rst_" + name + "_" + Base64.getUrlEncoder().withoutPadding().encodeToString(secret);
        Files.writeString(file, token + "\n");
        return token;
    }

    private static String body(String token, String... grants) throws Exception {
        byte[] digest = MessageDigest.getInstance("SHA-256").digest(token.getBytes(StandardCharsets.UTF_8));
        return new JSONObject().fluentPut("grants", List.of(grants))
            .fluentPut("sha256", HexFormat.of().formatHex(digest)).toJSONString();
    }

    /** Creates a token with these grants and returns its file. If the token already exists, its secret is replaced. */
    Path token(String name, String... grants) throws Exception {
        Path file = directory.resolve(name + ".token").toAbsolutePath();
        // Write the file before sending the request, so that a client whose old token is rejected finds the new one.
        send("PUT", "/v1/tokens/" + name, body(writeToken(file, name), grants));
        return file;
    }

    /** Sends a request that must succeed, with or without a body. */
    JSONObject send(String method, String path, String body) throws IOException {
        Nodes.Response response = admin.send(method, path, 5_000, "application/json", body);
        assertEquals(2, response.status / 100, response.toString());
        return JSON.parseObject(response.body);
    }

    @Override
    public void close() throws InterruptedException {
        process.destroy();
        process.waitFor();
    }
}
