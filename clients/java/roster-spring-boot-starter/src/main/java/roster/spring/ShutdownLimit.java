package roster.spring;

import java.time.Duration;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import roster.client.RosterException;

/** Gives Roster's steps of a shutdown {@code roster.drain-wait} and 2 s together. A step that fails or is late is logged. */
final class ShutdownLimit {
    private static final Log LOG = LogFactory.getLog(ShutdownLimit.class);
    /** The time for the response to a drain that has used its whole wait. */
    private static final Duration ANSWER = Duration.ofMillis(500);
    /** The least time for the steps after the drain. */
    private static final Duration REST = Duration.ofMillis(1_500);

    private final Duration forDrain;
    private Duration left;

    interface Step {
        void run() throws RosterException;
    }

    ShutdownLimit(Duration drainWait) {
        forDrain = drainWait.plus(ANSWER);
        left = forDrain.plus(REST);
    }

    /** Begins a shutdown. The later steps get the time that the drain has not used. */
    synchronized void drain(Step step) {
        left = forDrain;
        run("a drain", step);
        left = left.plus(REST);
    }

    /** Runs a step in a thread of its own, which is interrupted and left behind when the time is over. */
    synchronized void run(String what, Step step) {
        FutureTask<Void> task = new FutureTask<>(() -> {
            step.run();
            return null;
        });
        Thread thread = new Thread(task, "roster-shutdown");
        thread.setDaemon(true);
        long began = System.nanoTime();
        thread.start();
        try {
            task.get(left.toNanos(), TimeUnit.NANOSECONDS);
        } catch (ExecutionException e) {
            LOG.warn("Stopping without " + what + ": " + e.getCause().getMessage());
        } catch (TimeoutException e) {
            LOG.warn("Stopping without " + what + ": no node of Roster has answered in time");
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
        thread.interrupt();
        left = left.minusNanos(System.nanoTime() - began);
    }
}
