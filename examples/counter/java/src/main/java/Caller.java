// Increments a random key every 20 ms. Roster's interceptor sends each call to the owner of its key.

import com.google.protobuf.Int64Value;
import com.google.protobuf.StringValue;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ChannelCredentials;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.MethodDescriptor;
import io.grpc.NameResolverRegistry;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;
import roster.client.Roster;
import roster.client.Router;
import roster.grpc.KeyFunction;
import roster.grpc.RosterResolverProvider;
import roster.grpc.RouterInterceptor;

/** Stands in for the code that protoc would generate from counter.proto. */
static final MethodDescriptor<StringValue, Int64Value> INCREMENT = MethodDescriptor
    .newBuilder(ProtoUtils.marshaller(StringValue.getDefaultInstance()), ProtoUtils.marshaller(Int64Value.getDefaultInstance()))
    .setType(MethodDescriptor.MethodType.UNARY)
    .setFullMethodName("counter.Counter/Increment")
    .build();

volatile boolean isStopped;

void main() throws Exception {
    stopOnShutdown(Thread.currentThread());
    Roster roster = Roster.fromEnvironment("java-caller");
    NameResolverRegistry.getDefaultRegistry().register(new RosterResolverProvider(roster));
    KeyFunction keys = KeyFunction.ofText(request -> request instanceof StringValue key ? key.getValue() : null);
    ChannelCredentials plaintext = InsecureChannelCredentials.create();

    try (Router router = roster.route("counter"); ExecutorService calls = Executors.newVirtualThreadPerTaskExecutor()) {
        Channel channel = Grpc.newChannelBuilder("roster:///counter", plaintext)
            .intercept(new RouterInterceptor(router, keys, plaintext))
            .build();
        while (!isStopped) {
            calls.execute(() -> increment(channel, "key-" + ThreadLocalRandom.current().nextInt(200)));
            Thread.sleep(20);
        }
    }
}

void increment(Channel channel, String key) {
    CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(30, TimeUnit.SECONDS);
    try {
        Int64Value count = ClientCalls.blockingUnaryCall(channel, INCREMENT, options, StringValue.of(key));
        IO.println("ok " + key + " " + count.getValue());
    } catch (StatusRuntimeException e) {
        IO.println("failed " + key + " " + e.getMessage());
    }
}

/** On SIGTERM or Ctrl-C, ends the loop and waits for its calls. */
void stopOnShutdown(Thread loop) {
    Runtime.getRuntime().addShutdownHook(new Thread(() -> {
        isStopped = true;
        try {
            loop.join();
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }));
}
