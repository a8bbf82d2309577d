package drivers;

import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import io.grpc.CallOptions;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.MethodDescriptor;
import io.grpc.NameResolverRegistry;
import io.grpc.stub.ClientCalls;
import java.io.InputStream;
import java.util.Map;
import roster.grpc.RosterResolverProvider;

/** Calls roster:///pay. The optional argument is the gRPC service config. */
public final class GrpcCaller implements MethodDescriptor.Marshaller<String> {
    public static void main(String[] arguments) {
        NameResolverRegistry.getDefaultRegistry().register(new RosterResolverProvider(Clients.fromEnvironment("shop")));
        Map<String, ?> config = arguments.length == 0 ? null : new Gson().fromJson(arguments[0], new TypeToken<Map<String, Object>>() {});
        ManagedChannel channel = ManagedChannelBuilder.forTarget("roster:///pay").defaultLoadBalancingPolicy("round_robin")
            .defaultServiceConfig(config).usePlaintext().build();
        MethodDescriptor<String, String> check = MethodDescriptor.newBuilder(new GrpcCaller(), new GrpcCaller())
            .setType(MethodDescriptor.MethodType.UNARY).setFullMethodName("grpc.health.v1.Health/Check").build();
        Load.start(() -> ClientCalls.blockingUnaryCall(channel, check, CallOptions.DEFAULT, ""));
    }

    @Override
    public InputStream stream(String empty) {
        return InputStream.nullInputStream();
    }

    @Override
    public String parse(InputStream ignored) {
        return "";
    }
}
