package roster.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpServer;
import com.sun.net.httpserver.HttpsConfigurator;
import com.sun.net.httpserver.HttpsServer;
import java.io.IOException;
import java.io.InputStream;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.util.Base64;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.ToIntFunction;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

class NodesTest {
    /** Starts a server that responds like a node. The only other node of its cluster has the address {@code other}. */
    private static HttpServer node(int id, String other) throws IOException {
        HttpServer node = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        node.createContext("/", exchange -> {
            String path = exchange.getRequestURI().getPath();
            String response = path.equals("/v1/cluster")
                ? "{\"cluster_id\":\"c\",\"nodes\":[{\"id\":\"2\",\"api\":\"" + other + "\"}]}"
                : "{\"cluster_id\":\"c\",\"id\":\"" + id + "\"}";
            byte[] bytes = response.getBytes(StandardCharsets.UTF_8);
            exchange.sendResponseHeaders(200, bytes.length);
            exchange.getResponseBody().write(bytes);
            exchange.close();
        });
        node.start();
        return node;
    }

    private static String address(HttpServer node) {
        return "127.0.0.1:" + node.getAddress().getPort();
    }

    @Test
    void another_node_of_the_cluster_responds_when_the_configured_one_is_gone() throws Exception {
        HttpServer other = node(2, "");
        HttpServer configured = node(1, address(other));
        try {
            Nodes nodes = new Nodes(address(configured));
            nodes.send("GET", "/v1/node", 2_000);
            for (int i = 0; i < 200 && !nodes.toString().contains(address(other)); i++) {
                Thread.sleep(50);
            }
            configured.stop(0);
            assertEquals("{\"cluster_id\":\"c\",\"id\":\"2\"}", nodes.send("GET", "/v1/node", 2_000).body);
        } finally {
            configured.stop(0);
            other.stop(0);
        }
    }

    /** Starts a server that responds to each request with the status that {@code respond} returns for its path. */
    private static HttpServer node(ToIntFunction<String> respond) throws IOException {
        HttpServer node = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        node.createContext("/", exchange -> {
            String path = exchange.getRequestURI().getPath();
            exchange.getResponseHeaders().set("Roster-Revision", "1");
            // Clients read the list of nodes in the background.
            exchange.sendResponseHeaders(path.equals("/v1/cluster") ? 503 : respond.applyAsInt(path), -1);
            exchange.close();
        });
        node.start();
        return node;
    }

    @Test
    void a_node_that_is_cut_off_does_not_overrule_a_rejection_then_or_later() throws Exception {
        HttpServer rejecting = node(path -> 401);
        HttpServer cutOff = node(path -> path.equals("/v1/whoami") ? 503 : 200);
        try {
            Nodes nodes = new Nodes(address(rejecting) + "," + address(cutOff), null, null, false);
            assertEquals(401, nodes.send("GET", "/v1/apps?consistency=stale", 2_000).status);
            rejecting.stop(0);
            assertThrows(IOException.class, () -> nodes.send("GET", "/v1/apps?consistency=stale", 2_000));
        } finally {
            rejecting.stop(0);
            cutOff.stop(0);
        }
    }

    @Test
    void a_single_address_is_asked_again_in_case_other_nodes_are_behind_it() throws Exception {
        AtomicInteger requests = new AtomicInteger();
        HttpServer balancer = node(path -> requests.incrementAndGet() <= 2 ? 401 : 200);
        try {
            assertEquals(200, new Nodes(address(balancer)).send("GET", "/v1/apps", 2_000).status);
        } finally {
            balancer.stop(0);
        }
    }

    /** Adds a key and its certificate to a key store. */
    private static void certify(Path keys, String name, String... options) throws Exception {
        String keytool = Path.of(System.getProperty("java.home"), "bin", "keytool").toString();
        ProcessBuilder builder = new ProcessBuilder(keytool, "-genkeypair", "-alias", name, "-keyalg", "EC", "-dname",
            "CN=" + name, "-storetype", "PKCS12", "-storepass", "secret", "-keystore", keys.toString());
        builder.command().addAll(List.of(options));
        assertEquals(0,
            builder.redirectErrorStream(true).redirectOutput(ProcessBuilder.Redirect.DISCARD).start().waitFor());
    }

    /** Starts a node with a new certificate, and writes its CA to a file. */
    private static HttpsServer startCertified(int port, Path keys, Path caFile) throws Exception {
        certify(keys, "node", "-ext", "san=ip:127.0.0.1");
        return start(port, keys, "node", caFile);
    }

    /** Starts a node with the key "node" of a key store, and writes the certificate {@code trusted} to a file. */
    private static HttpsServer start(int port, Path keys, String trusted, Path caFile) throws Exception {
        KeyStore store = KeyStore.getInstance("PKCS12");
        try (InputStream in = Files.newInputStream(keys)) {
            store.load(in, "secret".toCharArray());
        }
        String ca = Base64.getMimeEncoder().encodeToString(store.getCertificate(trusted).getEncoded());
        Files.writeString(caFile, "-----BEGIN CERTIFICATE-----\n" + ca + "\n-----END CERTIFICATE-----\n");
        for (String name : Collections.list(store.aliases())) {
            if (!name.equals("node")) {
                store.deleteEntry(name);
            }
        }
        KeyManagerFactory managers = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
        managers.init(store, "secret".toCharArray());
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(managers.getKeyManagers(), null, null);

        HttpsServer node = HttpsServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), port), 0);
        node.setHttpsConfigurator(new HttpsConfigurator(context));
        node.createContext("/", exchange -> {
            exchange.getResponseHeaders().set("Connection", "close");
            exchange.sendResponseHeaders(200, -1);
            exchange.close();
        });
        node.start();
        return node;
    }

    @Test
    void a_running_client_trusts_the_next_ca_of_the_cluster(@TempDir Path directory) throws Exception {
        Path caFile = directory.resolve("ca.crt");
        HttpsServer node = startCertified(0, directory.resolve("first"), caFile);
        try {
            String url = "https://" + address(node);
            Nodes nodes = new Nodes(url + "," + url, null, caFile.toString());
            assertEquals(200, nodes.send("GET", "/", 2_000).status);
            node.stop(0);
            node = startCertified(node.getAddress().getPort(), directory.resolve("second"), caFile);
            assertEquals(200, nodes.send("GET", "/", 2_000).status);
        } finally {
            node.stop(0);
        }
    }

    @Test
    void a_ca_file_with_only_the_issuing_intermediate_is_enough(@TempDir Path directory) throws Exception {
        Path keys = directory.resolve("keys");
        certify(keys, "root", "-ext", "bc:c");
        certify(keys, "intermediate", "-ext", "bc:c", "-signer", "root");
        certify(keys, "node", "-ext", "san=ip:127.0.0.1", "-signer", "intermediate");
        Path caFile = directory.resolve("ca.crt");
        HttpsServer node = start(0, keys, "intermediate", caFile);
        try {
            assertEquals(200, new Nodes(address(node), null, caFile.toString()).send("GET", "/", 20_000).status);
        } finally {
            node.stop(0);
        }
    }

    @Test
    void with_a_token_or_a_ca_file_an_address_without_a_scheme_uses_tls() {
        assertEquals("https://a:1,https://b:1", new Nodes("https://a:1,b:1", "token", null, false).toString());
        assertEquals("https://a:1", new Nodes("a:1", null, "ca.crt").toString());
        assertEquals("http://a:1", new Nodes("http://a:1", "token", null).toString());
        assertEquals("http://a:1", new Nodes("a:1", "", "").toString());
    }

    @Test
    void addresses_with_and_without_tls_cannot_be_mixed() {
        assertThrows(IllegalArgumentException.class, () -> new Nodes("https://a:1,b:1"));
        assertThrows(IllegalArgumentException.class, () -> new Nodes("a:1,http://b:1", "token", null));
    }

    @Test
    void a_redirect_is_not_followed() throws Exception {
        HttpServer other = node(2, "");
        HttpServer configured = node(1, "");
        configured.createContext("/moved", exchange -> {
            exchange.getResponseHeaders().set("Location", "http://" + address(other) + "/");
            exchange.sendResponseHeaders(305, -1);
            exchange.close();
        });
        try {
            Nodes nodes = new Nodes(address(configured));
            String message = assertThrows(IOException.class, () -> nodes.send("GET", "/moved", 2_000)).getMessage();
            assertTrue(message.contains("HTTP 305"), message);
        } finally {
            configured.stop(0);
            other.stop(0);
        }
    }

    @Test
    void a_token_in_place_of_its_file_is_not_shown() {
        Nodes nodes = new Nodes("127.0.0.1:1", "rst_ci_secret", null);
        String message = assertThrows(IOException.class, () -> nodes.send("GET", "/", 2_000)).getMessage();
        assertFalse(message.contains("secret"), message);
    }

    @Test
    void an_ipv6_address_gets_brackets_before_a_port() {
        assertEquals("[::1]:8719", Nodes.address("::1", 8719));
        assertEquals("10.0.0.1:8719", Nodes.address("10.0.0.1", 8719));
    }
}
