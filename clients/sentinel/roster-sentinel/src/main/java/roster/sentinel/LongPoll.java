package roster.sentinel;

import com.alibaba.csp.sentinel.log.RecordLog;
import java.io.Closeable;
import java.io.IOException;
import java.util.function.Consumer;
import roster.client.Nodes;

/** A long poll that reads an API path once, and again after each change, until {@link #close} is called. */
final class LongPoll implements Closeable {
    private static final int WAIT_SECONDS = 20;
    private static final int TIMEOUT_MS = 3_000;
    private static final long PAUSE_MS_MIN = 200;
    private static final long PAUSE_MS_MAX = 5_000;

    private final Nodes nodes;
    private final String path;
    private final Consumer<Nodes.Response> reader;
    private String revision;
    private volatile boolean closed;

    /**
     * Starts polling. If a node responds, the first response is delivered before the constructor returns.
     *
     * @param reader receives each response with status 200 or 404; it is never called concurrently
     */
    LongPoll(Nodes nodes, String path, Consumer<Nodes.Response> reader) {
        this.nodes = nodes;
        this.path = path;
        this.reader = reader;
        long pause = poll() ? 0 : PAUSE_MS_MIN;
        Thread thread = new Thread(() -> run(pause), "roster-long-poll");
        thread.setDaemon(true);
        thread.start();
    }

    @Override
    public void close() {
        closed = true;
    }

    private void run(long firstPause) {
        long pause = firstPause;
        while (!closed) {
            try {
                Thread.sleep(pause);
            } catch (InterruptedException e) {
                return;
            }
            pause = poll() ? 0 : Math.min(Math.max(pause * 2, PAUSE_MS_MIN), PAUSE_MS_MAX);
        }
    }

    private boolean poll() {
        try {
            String separator = path.contains("?") ? "&" : "?";
            String query = revision == null ? "" : separator + "index=" + revision + "&wait=" + WAIT_SECONDS + "s";
            int timeout = TIMEOUT_MS + (revision == null ? 0 : WAIT_SECONDS * 1000);
            Nodes.Response response = nodes.send("GET", path + query, timeout);
            if (closed) {
                return true;
            }
            if (response.revision == null || response.status != 200 && response.status != 404) {
                RecordLog.warn("[Roster] GET {} failed: {}", path, response);
                return false;
            }
            reader.accept(response);
            revision = response.revision;
            return true;
        } catch (IOException e) {
            RecordLog.warn("[Roster] Keeping the current rules until a node responds: {}", e.getMessage());
        } catch (RuntimeException e) {
            RecordLog.warn("[Roster] Unexpected response to GET " + path, e);
        }
        return false;
    }
}
