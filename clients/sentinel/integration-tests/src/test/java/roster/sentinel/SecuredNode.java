package roster.sentinel;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;
import static roster.sentinel.TestCluster.eventually;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.io.IOException;
import java.net.StandardProtocolFamily;
import java.net.UnixDomainSocketAddress;
import java.nio.ByteBuffer;
import java.nio.channels.SocketChannel;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.MessageDigest;
import java.security.SecureRandom;
import java.time.Duration;
import java.util.Base64;
import java.util.HexFormat;
import java.util.List;
import roster.client.Nodes;

/** One node that requires TLS and tokens, run by the program that ROSTER_BINARY names. */
final class SecuredNode implements AutoCloseable {
    final String url;
    final Path caFile;
    private final Path folder;
    private final Process process;
    /** Calls the node with a token that may do everything. */
    private final Nodes admin;

    SecuredNode() throws Exception {
        String binary = System.getenv("ROSTER_BINARY");
        assumeTrue(binary != null, "ROSTER_BINARY is not set");
        folder = Files.createTempDirectory(Path.of("target"), "secured");
        Path log = folder.resolve("node.log");
        String certificates = folder.resolve("certs").toString();
        assertEquals(0, new ProcessBuilder(binary, "cert", "create", certificates, "1=127.0.0.1")
            .redirectErrorStream(true).redirectOutput(log.toFile()).start().waitFor());
        String api = "127.0.0.1:" + SampleProcess.freePort();
        String peer = "127.0.0.1:" + SampleProcess.freePort();
        process = new ProcessBuilder(binary, "serve", "--node-id", "1", "--cluster", "1=" + peer, "--listen", api,
            "--peer-listen", peer, "--data-dir", folder.resolve("data").toString(), "--certs", certificates + "/1",
            "--log", "warn").redirectErrorStream(true).redirectOutput(log.toFile()).start();
        Runtime.getRuntime().addShutdownHook(new Thread(process::destroy));
        url = "https://" + api;
        caFile = folder.resolve("certs").resolve("ca.crt").toAbsolutePath();
        Path token = folder.resolve("admin.token");
        admin = new Nodes(url, token.toString(), caFile.toString());
        eventually("the node is ready", Duration.ofSeconds(60), () -> {
            if (!process.isAlive()) {
                throw new AssertionError("the node exited: " + Files.readString(log));
            }
            return new Nodes(url, null, caFile.toString()).send("GET", "/readyz", 3_000).status == 200;
        });
        createFirstToken(writeToken(token, "admin"));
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

    /** Creates a token through the admin socket, on which the node's own user may do everything without a token. */
    private void createFirstToken(String token) throws Exception {
        String body = body(token, "admin *");
        String request = "PUT /v1/tokens/admin HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"
            + "Content-Type: application/json\r\nContent-Length: " + body.length() + "\r\n\r\n" + body;
        try (SocketChannel socket = SocketChannel.open(StandardProtocolFamily.UNIX)) {
            socket.connect(UnixDomainSocketAddress.of(folder.resolve("data").resolve("admin.sock")));
            socket.write(ByteBuffer.wrap(request.getBytes(StandardCharsets.US_ASCII)));
            ByteBuffer answer = ByteBuffer.allocate(4096);
            socket.read(answer);
            String head = new String(answer.array(), 0, answer.position(), StandardCharsets.UTF_8);
            assertTrue(head.startsWith("HTTP/1.1 201"), head);
        }
    }

    /** Creates a token with these grants and returns its file. If there is one of this name, its secret is replaced. */
    Path token(String name, String... grants) throws Exception {
        Path file = folder.resolve(name + ".token").toAbsolutePath();
        // Write the file before sending the request, so that a client whose old token is refused finds the new one.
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
