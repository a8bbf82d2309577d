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

/** Work that goes on beside the caller's threads. */
final class Background {
    static final Logger LOG = Logger.getLogger("roster.client");
    /** Has a thread for each task, so that none waits for another. */
    static final Executor THREADS = Executors.newCachedThreadPool(work -> thread("task", work));

    private Background() {
    }

    /** Starts a thread that does not keep the process alive. */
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

    /** Calls a listener. Returns false if it has thrown, which must not end the thread of the client. */
    static boolean notify(Runnable listener) {
        try {
            listener.run();
            return true;
        } catch (Throwable e) {
            LOG.log(Level.WARNING, "a listener has failed", e);
            return false;
        } finally {
            // A listener may have interrupted this thread, which would end all its later waits.
            Thread.interrupted();
        }
    }

    /**
     * Does work on a socket, which ignores interrupts, in another thread.
     *
     * @throws InterruptedException if this thread is interrupted. The work then goes on to its own time limit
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
     * Reads an object again and again, each time when it has changed.
     *
     * @param reader gets the object or the failure, and returns false to read again without waiting for a change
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
                Call.sleep(250 + Call.random(500));
            }
        }
    }
}
