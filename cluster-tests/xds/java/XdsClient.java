import com.google.protobuf.Int64Value;
import com.google.protobuf.StringValue;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientInterceptors;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;

/** Like ../caller.py. */
public final class XdsClient {
    public static void main(String[] arguments) throws InterruptedException {
        Channel channel = ManagedChannelBuilder.forTarget(arguments[0]).usePlaintext().build();
        StringValue empty = StringValue.getDefaultInstance();
        MethodDescriptor<StringValue, StringValue> who = MethodDescriptor.newBuilder(ProtoUtils.marshaller(empty), ProtoUtils.marshaller(empty))
            .setType(MethodDescriptor.MethodType.UNARY).setFullMethodName("pay.Pay/Who").build();
        MethodDescriptor<StringValue, StringValue> hold = who.toBuilder().setFullMethodName("pay.Pay/Hold").build();
        for (int number = 0; ; number++, Thread.sleep(10)) {
            for (int held = 0; held < Integer.parseInt(arguments[1]); held++) {
                ClientCalls.futureUnaryCall(channel.newCall(hold, CallOptions.DEFAULT), empty);
            }
            try {
                String outcome = arguments.length > 2
                    ? increment(channel, arguments[2 + number % (arguments.length - 2)].split(":"))
                    : ClientCalls.blockingUnaryCall(channel, who, CallOptions.DEFAULT, empty).getValue();
                System.out.println("ok " + outcome);
            } catch (StatusRuntimeException e) {
                System.out.println("failed " + e.getMessage().replace('\n', ' '));
            }
        }
    }

    private static String increment(Channel channel, String[] shardAndKey) {
        StringValue key = StringValue.of(shardAndKey[1]);
        MethodDescriptor<StringValue, Int64Value> method = MethodDescriptor.newBuilder(ProtoUtils.marshaller(key), ProtoUtils.marshaller(Int64Value.of(0)))
            .setType(MethodDescriptor.MethodType.UNARY).setFullMethodName("counter.Counter/Increment").build();
        Metadata headers = new Metadata();
        headers.put(Metadata.Key.of("roster-shard", Metadata.ASCII_STRING_MARSHALLER), shardAndKey[0]);
        Channel toShard = ClientInterceptors.intercept(channel, MetadataUtils.newAttachHeadersInterceptor(headers));
        CallOptions options = "false".equals(System.getenv("WAIT_FOR_READY")) ? CallOptions.DEFAULT : CallOptions.DEFAULT.withWaitForReady();
        return key.getValue() + " " + ClientCalls.blockingUnaryCall(toShard, method, options, key).getValue();
    }
}
