package roster.client;

import java.util.concurrent.CompletableFuture;

/**
 * Calls one listener on a background thread whenever something changes. Calls never overlap. All changes that happen
 * during a call are coalesced into one further call.
 */
final class Notifier {
    private final Runnable listener;
    private CompletableFuture<Void> notified;
    private boolean isDue;

    /** @param ready the listener is not called before this future completes */
    Notifier(Runnable listener, CompletableFuture<Void> ready) {
        this.listener = listener;
        notified = ready;
    }

    synchronized void changed() {
        if (!isDue) {
            isDue = true;
            notified = notified.thenRunAsync(this::callListener, Background.THREADS);
        }
    }

    /** Returns a future that completes when the listener has been notified of all changes so far and has returned. */
    synchronized CompletableFuture<Void> notified() {
        return notified;
    }

    private void callListener() {
        synchronized (this) {
            isDue = false;
        }
        Background.notify(listener);
    }
}
