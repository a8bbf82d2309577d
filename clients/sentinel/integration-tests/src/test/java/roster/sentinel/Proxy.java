package roster.sentinel;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;

/** A TCP proxy that forwards connections to the first node that accepts them, until it is closed. */
final class Proxy implements AutoCloseable {
    private final List<String> nodes;
    private final ServerSocket server = new ServerSocket(0, 50, InetAddress.getLoopbackAddress());
    private final Queue<Socket> sockets = new ConcurrentLinkedQueue<>();

    Proxy(List<String> nodes) throws IOException {
        this.nodes = nodes;
        start(() -> {
            while (true) {
                Socket client = server.accept();
                Socket node = connect();
                sockets.addAll(List.of(client, node));
                start(() -> pass(client, node));
                start(() -> pass(node, client));
            }
        });
    }

    String url() {
        return "http://127.0.0.1:" + server.getLocalPort();
    }

    private interface Task {
        void run() throws IOException;
    }

    private static void start(Task task) {
        Thread thread = new Thread(() -> {
            try {
                task.run();
            } catch (IOException e) {
                // One of the two sides closed the connection.
            }
        });
        thread.setDaemon(true);
        thread.start();
    }

    private Socket connect() throws IOException {
        for (String node : nodes) {
            try {
                return new Socket("127.0.0.1", Integer.parseInt(node.substring(node.indexOf(':') + 1)));
            } catch (IOException e) {
                // The next node may accept the connection.
            }
        }
        throw new IOException("no node accepts connections");
    }

    private static void pass(Socket from, Socket to) throws IOException {
        try (from; to) {
            from.getInputStream().transferTo(to.getOutputStream());
        }
    }

    /** Closes all connections. */
    @Override
    public void close() throws IOException {
        server.close();
        for (Socket socket : sockets) {
            socket.close();
        }
    }
}
