package roster.grpc;

import io.grpc.ConnectivityState;
import io.grpc.ManagedChannel;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import roster.client.Router;

/** The channel to one worker, and the calls that wait for it to connect. */
final class WorkerChannel {
    /** The shortest interval between attempts to connect, however many calls wait. */
    private static final long RECONNECT_NANOS = TimeUnit.MILLISECONDS.toNanos(50);

    final ManagedChannel channel;
    /** These calls skip their backoff when the state of the channel changes. */
    final Set<Router.Attempts> waiting = ConcurrentHashMap.newKeySet();
    private long reconnectedNanos = System.nanoTime() - RECONNECT_NANOS;

    WorkerChannel(ManagedChannel channel) {
        this.channel = channel;
        followState();
    }

    /**
     * Connects if necessary, and returns whether the outcome is still open. A call that started now would be stuck with
     * this worker, even if its shard moved meanwhile.
     */
    boolean isConnecting() {
        ConnectivityState state = channel.getState(true);
        return state == ConnectivityState.IDLE || state == ConnectivityState.CONNECTING;
    }

    /** Tries to connect again now. gRPC's own backoff would grow to two minutes. */
    synchronized void reconnect() {
        if (System.nanoTime() - reconnectedNanos >= RECONNECT_NANOS) {
            reconnectedNanos = System.nanoTime();
            channel.resetConnectBackoff();
        }
    }

    private void followState() {
        ConnectivityState state = channel.getState(false);
        if (state != ConnectivityState.SHUTDOWN) {
            channel.notifyWhenStateChanged(state, this::followState);
        }
        if (state == ConnectivityState.READY || state == ConnectivityState.TRANSIENT_FAILURE) {
            waiting.forEach(Router.Attempts::skipBackoff);
        }
    }
}
