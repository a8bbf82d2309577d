package roster.grpc;

import io.grpc.Context;
import io.grpc.Contexts;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerInterceptor;
import io.grpc.Status;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.TimeUnit;
import roster.client.Admission;
import roster.client.NotOwnerException;
import roster.client.ShardWorker;

/**
 * Passes each unary request that has a key through {@link ShardWorker#admit the guard of a worker}. A rejected request
 * never reaches its handler, and gets a status that a {@link RouterInterceptor} and xDS retry. If the worker's set does
 * not route keys, the status is {@code FAILED_PRECONDITION}.
 *
 * <p>A request keeps its shard running until its handler has thrown, or has both returned and ended the call with
 * {@code onCompleted} or {@code onError}. A cancellation or a deadline does not end it, because the handler may still
 * be working. So <b>a handler must end every call, also a cancelled one</b>, or its shard never stops.
 *
 * <p>A request blocks its thread while its shard starts or stops, so the server must not use {@code directExecutor()}.
 */
public final class GuardInterceptor implements ServerInterceptor {
    private static final Context.Key<Admission> ADMISSION = Context.key("roster.admission");

    private final ShardWorker worker;
    private final KeyFunction keys;

    public GuardInterceptor(ShardWorker worker, KeyFunction keys) {
        this.worker = worker;
        this.keys = keys;
    }

    /** Returns the shard and the fencing token of the request in the current gRPC context, or null if it has no key. */
    public static Admission admission() {
        return ADMISSION.get();
    }

    @Override
    public <Q, R> ServerCall.Listener<Q> interceptCall(ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
        if (call.getMethodDescriptor().getType() != MethodDescriptor.MethodType.UNARY) {
            return next.startCall(call, headers);
        }
        // As gRPC's own stubs do, ask for a second message, so that the handler can report it as an error.
        call.request(2);
        return new GuardedListener<>(call, headers, next);
    }

    /** Holds a call back until its request has arrived and is admitted. gRPC calls its methods one at a time. */
    private final class GuardedListener<Q, R> extends ServerCall.Listener<Q> {
        private final ServerCall<Q, R> call;
        private final Metadata headers;
        private final ServerCallHandler<Q, R> next;
        private final List<Q> requests = new ArrayList<>(1);
        private boolean wasReady;
        /** Ignores all events until the call is passed on. */
        private ServerCall.Listener<Q> handler = new ServerCall.Listener<>() { };

        GuardedListener(ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
            this.call = call;
            this.headers = headers;
            this.next = next;
        }

        @Override
        public void onMessage(Q request) {
            requests.add(request);
        }

        @Override
        public void onHalfClose() {
            byte[] key = requests.isEmpty() ? null : keys.keyOf(requests.getFirst());
            if (key == null) {
                passOn(Context.current());
                return;
            }
            Admission admission;
            try {
                admission = worker.admit(key, timeLeft());
            } catch (NotOwnerException e) {
                Rejection.send(call, headers, e);
                return;
            } catch (IllegalStateException e) {
                call.close(Status.FAILED_PRECONDITION.withDescription(e.getMessage()), new Metadata());
                return;
            }
            if (Context.current().isCancelled()) {
                admission.close();
                call.close(Contexts.statusFromCancelled(Context.current()), new Metadata());
                return;
            }
            try {
                passOn(Context.current().withValue(ADMISSION, admission)).ended.thenRun(admission::close);
            } catch (Throwable e) {
                admission.close();
                throw e;
            }
        }

        @Override
        public void onReady() {
            wasReady = true;
            handler.onReady();
        }

        @Override
        public void onCancel() {
            handler.onCancel();
        }

        @Override
        public void onComplete() {
            handler.onComplete();
        }

        private HandledCall<Q, R> passOn(Context context) {
            HandledCall<Q, R> handled = new HandledCall<>(call, headers);
            try {
                handler = Contexts.interceptCall(context, handled, headers, next);
                if (wasReady) {
                    handler.onReady();
                }
                requests.forEach(handler::onMessage);
                requests.clear();
                handler.onHalfClose();
            } catch (Throwable e) {
                handled.onThrown(e);
                throw e;
            }
            return handled;
        }

        private static Duration timeLeft() {
            Deadline deadline = Context.current().getDeadline();
            return deadline == null ? ChronoUnit.FOREVER.getDuration() : Duration.ofNanos(deadline.timeRemaining(TimeUnit.NANOSECONDS));
        }
    }
}
