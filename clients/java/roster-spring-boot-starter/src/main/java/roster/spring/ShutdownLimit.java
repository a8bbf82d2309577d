package roster.spring;

import java.time.Duration;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import roster.client.RosterException;

/** Limits Roster's shutdown steps to {@code roster.drain-wait} plus 2 s in total. Logs steps that fail or time out. */
final class ShutdownLimit {
    private static final Log LOG = LogFactory.getLog(ShutdownLimit.class);
    /** Extra time for a node to respond after a drain's wait has elapsed. */
    private static final Duration RESPONSE_TIME = Duration.ofMillis(500);
    /** The minimum time reserved for the steps after the drain. */
    private static final Duration REST = Duration.ofMillis(1_500);

    private final Duration forDrain;
    private Duration left;

    interface Step {
        void run() throws RosterException;
    }

    ShutdownLimit(Duration drainWait) {
        forDrain = drainWait.plus(RESPONSE_TIME);
        left = forDrain.plus(REST);
    }

    /**
     * Runs the first step of a shutdown, which drains the instance (takes it out of service). If this step finishes
     * early, the later steps can use the remaining time.
     */
    synchronized void drain(Step step) {
        left = forDrain;
        run("a drain", step);
        left = left.plus(REST);
    }

    /** Runs a step in its own thread, which is interrupted and abandoned if it times out. */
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
            LOG.warn("Stopping without " + what + ": no Roster node responded in time");
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
        thread.interrupt();
        left = left.minusNanos(System.nanoTime() - began);
    }
}
