package roster.grpc;

import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientStreamTracer;
import io.grpc.Context;
import io.grpc.Contexts;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import roster.client.Route;
import roster.client.Router;

/** A unary call of a {@link RouterInterceptor}. It keeps its request, and sends it in one attempt after the other. */
final class RoutedCall<Q, R> extends ClientCall<Q, R> {
    private static final Executor THREADS = Thread::startVirtualThread;

    private final MethodDescriptor<Q, R> method;
    private final CallOptions options;
    /** The channel for a request without a key. */
    private final Channel next;
    private final Router router;
    private final KeyFunction keys;
    private final Function<Route, WorkerChannel> channels;
    private final Context context = Context.current();
    private final Context.CancellationListener onCancelled = cancelled -> abort(Contexts.statusFromCancelled(cancelled));
    /** Completes when the application is told how the call has ended. */
    private final CompletableFuture<Void> closed = new CompletableFuture<>();

    // The monitor of this object guards these fields.
    private Listener<R> listener;
    private Metadata headers;
    private Q request;
    private int requested;
    private boolean compresses = true;
    /** Null until the request is complete, and if it has no key. */
    private Router.Attempts attempts;
    /** The attempt that is under way, or null while the call waits. */
    private ClientCall<Q, R> current;
    /** The channel for whose connection the call waits, if any. */
    private WorkerChannel awaited;
    /** Why the call makes no further attempt, once it is cancelled or its deadline has passed. */
    private Status aborted;

    RoutedCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next, Router router, KeyFunction keys,
            Function<Route, WorkerChannel> channels) {
        this.method = method;
        this.options = options;
        this.next = next;
        this.router = router;
        this.keys = keys;
        this.channels = channels;
    }

    @Override
    public synchronized void start(Listener<R> listener, Metadata headers) {
        this.listener = listener;
        this.headers = headers;
    }

    @Override
    public synchronized void request(int messages) {
        requested = (int) Math.min((long) requested + messages, Integer.MAX_VALUE);
        if (current != null) {
            current.request(messages);
        }
    }

    @Override
    public synchronized void setMessageCompression(boolean isEnabled) {
        compresses = isEnabled;
    }

    @Override
    public synchronized void sendMessage(Q message) {
        if (request != null) {
            throw new IllegalStateException("the unary method " + method.getFullMethodName() + " takes only one request");
        }
        request = message;
    }

    @Override
    public synchronized void halfClose() {
        if (aborted != null) {
            return;
        }
        byte[] key = request == null ? null : keys.keyOf(request);
        if (key == null) {
            send(next, options, listener);
            return;
        }
        attempts = router.attempts(key);
        if (options.getDeadline() != null) {
            // The copy's timer is cancelled when the call is closed.
            closed.copy().orTimeout(options.getDeadline().timeRemaining(TimeUnit.NANOSECONDS), TimeUnit.NANOSECONDS)
                .exceptionallyAsync(_ -> {
                    abort(Status.DEADLINE_EXCEEDED);
                    return null;
                }, THREADS);
        }
        context.addListener(onCancelled, THREADS);
        CompletableFuture<Route> first = attempts.first();
        // Usually the owner is known, and the call needs no other thread.
        attemptWhenRouted(first, first.isDone() ? Runnable::run : THREADS);
    }

    @Override
    public synchronized void cancel(String message, Throwable cause) {
        abort(Status.CANCELLED.withDescription(message).withCause(cause));
        if (current != null) {
            current.cancel(message, cause);
        }
    }

    @Override
    public synchronized Attributes getAttributes() {
        return current == null ? Attributes.EMPTY : current.getAttributes();
    }

    /** Prevents further attempts. One that is under way has the same deadline and context, so it ends by itself. */
    private synchronized void abort(Status why) {
        if (aborted == null) {
            aborted = why;
            if (current == null && listener != null) {
                fail(why);
            }
        }
    }

    private void attemptWhenRouted(CompletableFuture<Route> routed, Executor executor) {
        routed.whenCompleteAsync((route, routerClosed) -> {
            if (routerClosed != null) {
                abort(Status.UNAVAILABLE.withDescription(routerClosed.getMessage()));
            } else {
                attempt(route);
            }
        }, executor);
    }

    private synchronized void attempt(Route route) {
        if (aborted != null) {
            return;
        }
        stopAwaitingChannel();
        try {
            WorkerChannel worker = channels.apply(route);
            if (worker.isConnecting()) {
                awaitChannel(worker, "still connecting");
                // The channel may have connected before this call began to wait for it.
                if (!worker.isConnecting()) {
                    attempts.skipBackoff();
                }
                return;
            }
            // If the channel has failed to connect, the attempt fails at once, with the reason.
            Transmissions transmissions = new Transmissions();
            CallOptions traced = options.withoutWaitForReady().withStreamTracerFactory(transmissions);
            send(worker.channel, traced, new AttemptListener(worker, transmissions));
        } catch (RuntimeException e) {
            // For example, the worker has an invalid address, or the request cannot be serialized.
            current = null;
            abort(Status.INTERNAL.withDescription("cannot call " + route.owner() + ": " + e).withCause(e));
        }
    }

    private void send(Channel channel, CallOptions callOptions, Listener<R> callListener) {
        // gRPC changes the headers that it gets.
        Metadata copy = new Metadata();
        copy.merge(headers);
        context.run(() -> {
            ClientCall<Q, R> call = channel.newCall(method, callOptions);
            current = call;
            call.start(callListener, copy);
            call.setMessageCompression(compresses);
            if (requested > 0) {
                call.request(requested);
            }
            if (request != null) {
                call.sendMessage(request);
            }
            call.halfClose();
        });
    }

    private void awaitChannel(WorkerChannel worker, String detail) {
        awaited = worker;
        attemptWhenRouted(attempts.afterFailureToConnect(detail), THREADS);
        worker.waiting.add(attempts);
    }

    private void stopAwaitingChannel() {
        if (awaited != null) {
            awaited.waiting.remove(attempts);
            awaited = null;
        }
    }

    /** Ends a call that has no attempt under way. A blocking stub wakes up only for a task of the call's executor. */
    private void fail(Status why) {
        Status status = finish(why);
        if (status != null) {
            Executor executor = Objects.requireNonNullElse(options.getExecutor(), THREADS);
            executor.execute(context.wrap(() -> listener.onClose(status, new Metadata())));
        }
    }

    /** Frees what the call holds. Returns the status for the application, or null if it has already got one. */
    private synchronized Status finish(Status status) {
        if (!closed.complete(null)) {
            return null;
        }
        context.removeListener(onCancelled);
        stopAwaitingChannel();
        if (attempts == null) {
            return status;
        }
        boolean isLate = status.getCode() == Status.Code.DEADLINE_EXCEEDED;
        Status explained = isLate ? status.augmentDescription("timed out for " + attempts.describe()) : status;
        attempts.close();
        return explained;
    }

    /** Passes the response of an attempt to the application, unless the attempt is retried. */
    private final class AttemptListener extends Listener<R> {
        private final WorkerChannel worker;
        private final Transmissions transmissions;
        private boolean hasResponded;

        AttemptListener(WorkerChannel worker, Transmissions transmissions) {
            this.worker = worker;
            this.transmissions = transmissions;
        }

        @Override
        public void onHeaders(Metadata responseHeaders) {
            hasResponded = true;
            listener.onHeaders(responseHeaders);
        }

        @Override
        public void onMessage(R response) {
            hasResponded = true;
            listener.onMessage(response);
        }

        @Override
        public void onClose(Status status, Metadata trailers) {
            boolean isRejected = Rejection.matches(status, trailers);
            boolean isUnsent = status.getCode() == Status.Code.UNAVAILABLE && !transmissions.mayHaveArrived();
            if (!hasResponded && (isRejected || isUnsent)) {
                retry(status, isRejected);
                return;
            }
            Status result = finish(status);
            if (result != null) {
                listener.onClose(result, trailers);
            }
        }

        private void retry(Status status, boolean isRejected) {
            synchronized (RoutedCall.this) {
                current = null;
                if (isRejected) {
                    attemptWhenRouted(attempts.afterRejection(status.getDescription()), THREADS);
                } else {
                    awaitChannel(worker, status.getDescription() + (status.getCause() == null ? "" : ": " + status.getCause()));
                    worker.reconnect();
                }
                if (aborted != null) {
                    fail(aborted);
                    attempts.close();
                }
            }
        }
    }

    /** Finds out whether a request has reached a connection, in any of the tries that gRPC itself makes. */
    private static final class Transmissions extends ClientStreamTracer.Factory {
        private boolean anyEarlier;
        private AtomicBoolean latest = new AtomicBoolean();

        @Override
        public synchronized ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata headers) {
            // gRPC retries transparently only if it knows that the server has not processed the previous try.
            anyEarlier |= latest.get() && !info.isTransparentRetry();
            AtomicBoolean hasStream = new AtomicBoolean();
            latest = hasStream;
            return new ClientStreamTracer() {
                @Override
                public void streamCreated(Attributes transport, Metadata streamHeaders) {
                    hasStream.set(true);
                }
            };
        }

        synchronized boolean mayHaveArrived() {
            return anyEarlier || latest.get();
        }
    }
}
