package drivers;

import static drivers.ScriptedNode.ROUTER;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ChannelCredentials;
import io.grpc.ClientInterceptors;
import io.grpc.Context;
import io.grpc.Grpc;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Server;
import io.grpc.ServerCredentials;
import io.grpc.ServerServiceDefinition;
import io.grpc.ServerTransportFilter;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.TlsChannelCredentials;
import io.grpc.TlsServerCredentials;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import io.grpc.stub.ServerCalls;
import io.grpc.stub.StreamObserver;
import io.grpc.util.TransmitStatusRuntimeExceptionInterceptor;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.ServerSocket;
import java.nio.file.Path;
import java.security.KeyStore;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.stream.IntStream;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.TrustManagerFactory;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import roster.client.Admission;
import roster.client.Instance;
import roster.client.Keys;
import roster.client.Nodes;
import roster.client.Roster;
import roster.client.Router;
import roster.client.ShardWorker;
import roster.grpc.GuardInterceptor;
import roster.grpc.KeyFunction;
import roster.grpc.RouterInterceptor;

/**
 * The router and the guard over real gRPC with TLS. A request is its key, and "none" has no key. These tests are not in
 * roster-grpc, because that module is built with the oldest gRPC that it supports.
 */
@Timeout(60)
class InterceptorsTest {
    private static final MethodDescriptor<String, String> POST = MethodDescriptor.newBuilder(new Text(), new Text())
        .setType(MethodDescriptor.MethodType.UNARY).setFullMethodName("Rooms/Post").build();
    private static final KeyFunction KEYS = KeyFunction.ofText(request -> request.equals("none") ? null : (String) request);
    private static final Metadata.Key<String> NOT_OWNER = header("roster-not-owner");
    private static ServerCredentials serverTls;
    private static ChannelCredentials clientTls;

    private final Deque<AutoCloseable> resources = new ArrayDeque<>();
    private ScriptedNode node;
    private Roster roster;
    private Router router;
    /** Holds shard 0 with the fencing token 5. */
    private Worker a;
    /** A plain channel to that worker, and the same with a router. */
    private ManagedChannel plain;
    private Channel routed;

    /** A request that has reached its handler. The test responds to it. */
    private record Request(Admission admission, Context context, StreamObserver<String> response) {
        void respond(String text) {
            response.onNext(text);
            response.onCompleted();
        }
    }

    private final class Worker implements ShardWorker.Listener {
        final String id;
        final ShardWorker shards;
        final BlockingQueue<Request> requests = new LinkedBlockingQueue<>();
        final CountDownLatch started = new CountDownLatch(1);
        final CountDownLatch stopped = new CountDownLatch(1);
        final CountDownLatch disconnected = new CountDownLatch(1);
        /** The handlers return when this completes. */
        volatile CompletableFuture<Void> mayReturn = CompletableFuture.completedFuture(null);
        Server server;

        Worker(String id, int port) throws IOException {
            this.id = id;
            shards = roster.work("rooms", Instance.of("workers", id, "127.0.0.1", port), this);
            resources.push(shards);
            ServerServiceDefinition service = ServerServiceDefinition.builder("Rooms").addMethod(POST, ServerCalls.asyncUnaryCall((_, response) -> {
                requests.add(new Request(GuardInterceptor.admission(), Context.current(), response));
                mayReturn.join();
            })).build();
            ServerTransportFilter connections = new ServerTransportFilter() {
                @Override
                public void transportTerminated(io.grpc.Attributes transport) {
                    disconnected.countDown();
                }
            };
            server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", port), serverTls).addService(service)
                .intercept(new GuardInterceptor(shards, KEYS)).addTransportFilter(connections).build().start();
            resources.push(server::shutdownNow);
            node.register(id, server.getPort());
        }

        /** Gives the worker its first shard, without telling the router. */
        Worker hold(int shard, int token) throws InterruptedException {
            node.assign(id, shard, id, token, false);
            started.await();
            return this;
        }

        @Override
        public void start(String shard, long fencingToken) {
            started.countDown();
        }

        @Override
        public void stop(String shard, long fencingToken) {
            stopped.countDown();
        }
    }

    @BeforeAll
    static void createCertificate(@TempDir Path directory) throws Exception {
        Path file = directory.resolve("store.p12");
        String keytool = Path.of(System.getProperty("java.home"), "bin", "keytool").toString();
        assertEquals(0, new ProcessBuilder(keytool, "-genkeypair", "-keyalg", "EC", "-dname", "CN=workers", "-ext", "san=dns:workers",
            "-keystore", file.toString(), "-storepass", "secret").start().waitFor());
        KeyStore store = KeyStore.getInstance(file.toFile(), "secret".toCharArray());
        KeyManagerFactory keys = KeyManagerFactory.getInstance("PKIX");
        keys.init(store, "secret".toCharArray());
        TrustManagerFactory trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(store);
        serverTls = TlsServerCredentials.newBuilder().keyManager(keys.getKeyManagers()).build();
        clientTls = TlsChannelCredentials.newBuilder().trustManager(trust.getTrustManagers()).build();
    }

    @BeforeEach
    void start() throws Exception {
        node = new ScriptedNode();
        resources.push(node);
        roster = new Roster(new Nodes(node.address()), null);
        router = roster.route("rooms");
        resources.push(router);
        a = new Worker("a", 0).hold(0, 5);
        node.assign(ROUTER, 0, "a", 5, false);
        plain = Grpc.newChannelBuilderForAddress("127.0.0.1", a.server.getPort(), clientTls).overrideAuthority("workers").build();
        resources.push(plain::shutdownNow);
        routed = ClientInterceptors.intercept(plain, new RouterInterceptor(router, KEYS, clientTls));
    }

    @AfterEach
    void stop() throws Exception {
        for (AutoCloseable resource : resources) {
            resource.close();
        }
    }

    @Test
    void a_rejection_is_explained_at_the_deadline_or_retried_at_the_next_owner() throws Exception {
        Worker b = new Worker("b", 0).hold(1, 7);
        node.assign(ROUTER, 1, "a", 6, false);
        Future<String> call = post(1);
        until(() -> timeoutOf(1).matches("(?s).*shard 1 of the set rooms: its owner a at \\S+ rejected the call.*"));

        node.assign(ROUTER, 1, "b", 7, false);
        Request request = b.requests.take();
        assertEquals(List.of("1", 7L), List.of(request.admission.shard(), request.admission.fencingToken()));
        request.respond("b");
        assertEquals("b", call.get());
        assertNull(a.requests.peek());
    }

    @Test
    void a_rejection_has_the_specified_form() {
        Map.of("", "100", "1", "1000", "2", "4000", "3", "10000").forEach((attempts, pushback) -> {
            Metadata headers = new Metadata();
            if (!attempts.isEmpty()) {
                headers.put(header("grpc-previous-rpc-attempts"), attempts);
            }
            Channel channel = ClientInterceptors.intercept(plain, MetadataUtils.newAttachHeadersInterceptor(headers));
            StatusRuntimeException rejection = assertThrows(StatusRuntimeException.class,
                () -> ClientCalls.blockingUnaryCall(channel, POST, CallOptions.DEFAULT, keyOf(1)));
            assertEquals(Status.Code.RESOURCE_EXHAUSTED, rejection.getStatus().getCode());
            assertEquals("1", rejection.getTrailers().get(NOT_OWNER));
            assertEquals(pushback, rejection.getTrailers().get(header("grpc-retry-pushback-ms")));
        });
    }

    @Test
    void a_request_without_a_key_passes_both_interceptors() throws Exception {
        Future<String> call = ClientCalls.futureUnaryCall(routed.newCall(POST, CallOptions.DEFAULT), "none");
        Request request = a.requests.take();
        assertNull(request.admission);
        request.respond("a");
        assertEquals("a", call.get());
    }

    @Test
    void a_call_without_a_deadline_waits_until_it_is_cancelled_or_the_router_is_closed() throws Exception {
        Future<String> patient = post(1);
        Context.CancellableContext context = Context.current().withCancellation();
        Future<String> cancelled = context.call(() -> post(1));
        assertTrue(timeoutOf(1).contains("shard 1 of the set rooms: it has no owner"));
        context.cancel(null);
        assertEquals(Status.Code.CANCELLED, codeOf(cancelled));
        assertFalse(patient.isDone());
        router.close();
        assertEquals(Status.Code.UNAVAILABLE, codeOf(patient));
    }

    @Test
    void a_silent_owner_affects_no_other_shard_and_its_calls_follow_their_shard() throws Exception {
        try (ServerSocket silent = listen()) {
            node.register("silent", silent.getLocalPort());
            node.assign(ROUTER, 1, "silent", 6, false);
            Future<String> stuck = post(1);
            resources.push(silent.accept());
            expectServed(post(0), a);

            Worker b = new Worker("b", 0).hold(1, 7);
            node.assign(ROUTER, 1, "b", 7, false);
            expectServed(stuck, b);
        }
    }

    @Test
    void a_worker_that_restarts_at_its_address_is_reached_without_the_backoff_of_grpc() throws Exception {
        List<Future<String>> calls = new ArrayList<>();
        int port;
        try (ServerSocket down = listen()) {
            port = down.getLocalPort();
            node.register("b", port);
            node.assign(ROUTER, 1, "b", 7, false);
            // With gRPC's backoff, this many connections would take several minutes.
            for (int connections = 0; connections < 12; connections++) {
                calls.add(post(1));
                down.accept().close();
            }
        }
        until(() -> timeoutOf(1).matches("(?s).*its owner b at \\S+ could not be reached.*refused.*"));
        Worker b = new Worker("b", port).hold(1, 7);
        for (int served = 0; served < calls.size(); served++) {
            b.requests.take().respond("b");
        }
        for (Future<String> call : calls) {
            assertEquals("b", call.get());
        }
    }

    @Test
    void a_request_that_has_reached_its_handler_is_never_retried() throws Exception {
        Metadata foreignRejection = new Metadata();
        foreignRejection.put(NOT_OWNER, "3");
        Map.of(
            Status.UNAVAILABLE.asException(), Status.Code.UNAVAILABLE,
            Status.RESOURCE_EXHAUSTED.asException(), Status.Code.RESOURCE_EXHAUSTED,
            Status.RESOURCE_EXHAUSTED.asException(foreignRejection), Status.Code.RESOURCE_EXHAUSTED
        ).forEach((error, code) -> {
            Future<String> call = post(0);
            until(() -> !a.requests.isEmpty());
            a.requests.remove().response.onError(error);
            assertEquals(code, codeOf(call));
        });

        Future<String> call = post(0);
        Request request = a.requests.take();
        a.server.shutdownNow();
        assertThrows(ExecutionException.class, call::get);
        request.respond("too late");
    }

    @Test
    void a_caller_over_xds_retries_only_the_unavailable_of_a_handler() throws Exception {
        for (String key : List.of(keyOf(0), "none")) {
            for (Status status : List.of(Status.RESOURCE_EXHAUSTED, Status.UNAVAILABLE)) {
                int expected = status == Status.UNAVAILABLE ? 5 : 1;
                assertEquals(expected, attemptsOverXds(key, response -> response.onError(status.asException())));
                assertEquals(expected, attemptsOverXds(key, _ -> {
                    throw status.asRuntimeException();
                }));
            }
        }
    }

    @Test
    void the_router_does_not_retry_a_rejection_that_a_handler_has_thrown() throws Exception {
        Metadata foreignRejection = new Metadata();
        foreignRejection.put(NOT_OWNER, "3");
        AtomicInteger attempts = new AtomicInteger();
        Server server = translatingServer(attempts, _ -> {
            throw (attempts.get() == 1 ? Status.RESOURCE_EXHAUSTED : Status.ABORTED).asRuntimeException(foreignRejection);
        });
        node.register("b", server.getPort());
        node.assign(ROUTER, 1, "b", 7, false);
        a.hold(1, 7);
        assertEquals(Status.Code.RESOURCE_EXHAUSTED, codeOf(post(1)));
    }

    /** Starts a server with the guard of {@link #a}, which responds with the status and trailers that its handler throws. */
    private Server translatingServer(AtomicInteger attempts, Consumer<StreamObserver<String>> handler) throws IOException {
        ServerServiceDefinition service = ServerServiceDefinition.builder("Rooms").addMethod(POST, ServerCalls.asyncUnaryCall((_, response) -> {
            attempts.incrementAndGet();
            handler.accept(response);
        })).build();
        Server server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0), serverTls).addService(service)
            .intercept(new GuardInterceptor(a.shards, KEYS)).intercept(TransmitStatusRuntimeExceptionInterceptor.instance()).build().start();
        resources.push(server::shutdownNow);
        return server;
    }

    /** Returns how often a failing handler runs for a call with the policy of a route to a shard, in an app with retries. */
    private int attemptsOverXds(String key, Consumer<StreamObserver<String>> handler) throws IOException {
        AtomicInteger attempts = new AtomicInteger();
        Server server = translatingServer(attempts, handler);
        Map<String, ?> retries = Map.of("maxAttempts", 5.0, "initialBackoff", "0.01s", "maxBackoff", "0.01s", "backoffMultiplier", 2.0,
            "retryableStatusCodes", List.of("RESOURCE_EXHAUSTED", "UNAVAILABLE"));
        Metadata headers = new Metadata();
        headers.put(header("roster-shard"), "0");
        ManagedChannel channel = Grpc.newChannelBuilderForAddress("127.0.0.1", server.getPort(), clientTls).overrideAuthority("workers")
            .defaultServiceConfig(Map.of("methodConfig", List.of(Map.of("name", List.of(Map.of()), "retryPolicy", retries))))
            .intercept(MetadataUtils.newAttachHeadersInterceptor(headers)).build();
        resources.push(channel::shutdownNow);
        assertThrows(StatusRuntimeException.class, () -> ClientCalls.blockingUnaryCall(channel, POST, CallOptions.DEFAULT, key));
        return attempts.get();
    }

    @Test
    void the_connection_to_a_worker_that_has_left_is_closed() throws Exception {
        expectServed(post(0), a);
        node.deregister("a");
        a.disconnected.await();
    }

    @Test
    void a_cancelled_request_runs_until_its_handler_ends_the_call() throws Exception {
        Future<String> call = post(0);
        Request request = a.requests.take();
        call.cancel(true);
        until(request.context::isCancelled);
        expectStopOnlyAfter(request, () -> request.respond("too late"));
    }

    @Test
    void a_request_that_has_its_response_runs_until_its_handler_returns() throws Exception {
        a.mayReturn = new CompletableFuture<>();
        Future<String> call = post(0);
        Request request = a.requests.take();
        request.respond("a");
        call.get();
        expectStopOnlyAfter(request, () -> a.mayReturn.complete(null));
    }

    @Test
    void a_request_whose_handler_throws_has_ended() throws Exception {
        a.mayReturn = CompletableFuture.failedFuture(new IllegalStateException("this handler fails on purpose"));
        assertEquals(Status.Code.UNKNOWN, codeOf(post(0)));
        node.assign("a", 0, "a", 5, true);
        a.stopped.await();
    }

    @Test
    void a_worker_that_closes_waits_for_its_requests() throws Exception {
        Future<String> call = post(0);
        Request request = a.requests.take();
        Future<Void> closed = CompletableFuture.runAsync(() -> {
            try {
                a.shards.close();
            } catch (IOException e) {
                throw new UncheckedIOException(e);
            }
        });
        expectStopOnlyAfter(request, () -> request.respond("a"));
        closed.get();
        assertEquals("a", call.get());
    }

    /** Revokes the shard of a request, and checks that it stops after {@code end}, and not before. */
    private void expectStopOnlyAfter(Request request, Runnable end) throws InterruptedException {
        node.assign("a", 0, "a", 5, true);
        until(request.admission::isStopping);
        // A new request waits for the release meanwhile.
        timeoutOf(0);
        assertEquals(1, a.stopped.getCount(), "the shard has stopped while a request was running");
        end.run();
        a.stopped.await();
        assertNull(a.requests.peek());
    }

    private Future<String> post(int shard) {
        return ClientCalls.futureUnaryCall(routed.newCall(POST, CallOptions.DEFAULT), keyOf(shard));
    }

    /** Makes a blocking call that must reach its deadline, and returns the description of its status. */
    private String timeoutOf(int shard) {
        CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(200, TimeUnit.MILLISECONDS);
        Status status = assertThrows(StatusRuntimeException.class,
            () -> ClientCalls.blockingUnaryCall(routed, POST, options, keyOf(shard))).getStatus();
        assertEquals(Status.Code.DEADLINE_EXCEEDED, status.getCode(), status.toString());
        return status.getDescription();
    }

    private static void expectServed(Future<String> call, Worker worker) throws Exception {
        worker.requests.take().respond(worker.id);
        assertEquals(worker.id, call.get());
    }

    private static Status.Code codeOf(Future<String> call) {
        return Status.fromThrowable(assertThrows(ExecutionException.class, call::get)).getCode();
    }

    /** Polls a condition, until the timeout of the test interrupts it. */
    private static void until(BooleanSupplier condition) {
        while (!condition.getAsBoolean()) {
            try {
                Thread.sleep(10);
            } catch (InterruptedException e) {
                throw new AssertionError("the condition was not met", e);
            }
        }
    }

    private static ServerSocket listen() throws IOException {
        ServerSocket socket = new ServerSocket(0, 0, InetAddress.getByName("127.0.0.1"));
        socket.setSoTimeout(30_000);
        return socket;
    }

    private static String keyOf(int shard) {
        return IntStream.range(0, 100).mapToObj(number -> "key-" + number)
            .filter(key -> Keys.shardOf(key, 2).equals(String.valueOf(shard))).findFirst().orElseThrow();
    }

    private static Metadata.Key<String> header(String name) {
        return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
    }

    private static final class Text implements MethodDescriptor.Marshaller<String> {
        @Override
        public InputStream stream(String text) {
            return new ByteArrayInputStream(text.getBytes(UTF_8));
        }

        @Override
        public String parse(InputStream bytes) {
            try {
                return new String(bytes.readAllBytes(), UTF_8);
            } catch (IOException e) {
                throw new UncheckedIOException(e);
            }
        }
    }
}
