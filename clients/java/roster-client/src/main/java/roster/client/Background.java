package roster.client;

import com.google.gson.JsonObject;
import java.io.IOException;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.function.BiPredicate;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import java.util.logging.Level;
import java.util.logging.Logger;

/** Helpers for running work in background threads. */
final class Background {
    static final Logger LOG = Logger.getLogger("roster.client");
    /** Runs each task in its own thread, so that no task waits for another. */
    static final Executor THREADS = Executors.newCachedThreadPool(work -> thread("task", work));

    private Background() {
    }

    /** Starts a daemon thread. */
    static Thread start(String name, Runnable work) {
        Thread thread = thread(name, work);
        thread.start();
        return thread;
    }

    static Thread thread(String name, Runnable work) {
        Thread thread = new Thread(work, "roster-" + name);
        thread.setDaemon(true);
        return thread;
    }

    /**
     * Calls a listener and logs anything it throws, so that the client's thread survives. Returns false if the listener
     * threw.
     */
    static boolean notify(Runnable listener) {
        try {
            listener.run();
            return true;
        } catch (Throwable e) {
            LOG.log(Level.WARNING, "a listener threw an exception", e);
            return false;
        } finally {
            // A listener may have interrupted this thread, which would abort all its later waits.
            Thread.interrupted();
        }
    }

    /**
     * Runs blocking socket I/O, which ignores interrupts, in another thread, so that the caller can be interrupted.
     *
     * @throws InterruptedException if this thread is interrupted. The I/O then continues until its own timeout
     */
    static <T> T interruptibly(Callable<T> work) throws IOException, InterruptedException {
        FutureTask<T> task = new FutureTask<>(work);
        THREADS.execute(task);
        try {
            return task.get();
        } catch (ExecutionException e) {
            throw e.getCause() instanceof IOException ? (IOException) e.getCause() : new IOException(e.getCause());
        }
    }

    /**
     * Long-polls an API resource for as long as {@code isWanted} returns true.
     *
     * @param reader called with the result of each poll, which is either the resource or an error. Return true to make
     *               the next poll wait for a change, or false to make it return immediately
     */
    static void poll(Supplier<Call> read, BooleanSupplier isWanted, BiPredicate<JsonObject, RosterException> reader) {
        for (String index = null; isWanted.getAsBoolean(); ) {
            Call call = read.get().onlyWhile(isWanted);
            JsonObject value = null;
            RosterException failure = null;
            try {
                value = (index == null ? call : call.query("index", index).waiting(Call.POLL_WAIT)).send();
            } catch (RosterException e) {
                failure = e;
            }
            boolean waits = isWanted.getAsBoolean() && reader.test(value, failure);
            String last = index;
            index = !waits ? null : failure == null ? call.revision : failure.status == 404 ? failure.revision : null;
            // Some long polls do not wait for an object that is missing.
            if (index == null || failure != null && index.equals(last)) {
                Call.pauseBeforeRetry();
            }
        }
    }
}
