package roster.client;

import java.util.concurrent.CompletableFuture;

/**
 * Tells one listener of changes, in a thread that does nothing else meanwhile. Its calls come one after the other, and
 * all changes during one of them cause one more.
 */
final class Notifier {
    private final Runnable listener;
    private CompletableFuture<Void> told;
    private boolean isDue;

    /** @param ready no call begins before this is complete */
    Notifier(Runnable listener, CompletableFuture<Void> ready) {
        this.listener = listener;
        told = ready;
    }

    synchronized void changed() {
        if (!isDue) {
            isDue = true;
            told = told.thenRunAsync(this::tell, Background.THREADS);
        }
    }

    /** The result is complete when the listener has been told of all changes so far, and has returned. */
    synchronized CompletableFuture<Void> told() {
        return told;
    }

    private void tell() {
        synchronized (this) {
            isDue = false;
        }
        Background.notify(listener);
    }
}
