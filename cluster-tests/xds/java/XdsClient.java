import com.google.protobuf.StringValue;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;

/** Like ../caller.py. */
public final class XdsClient {
    public static void main(String[] arguments) throws InterruptedException {
        Channel channel = ManagedChannelBuilder.forTarget(arguments[0]).usePlaintext().build();
        StringValue empty = StringValue.getDefaultInstance();
        MethodDescriptor<StringValue, StringValue> who = MethodDescriptor.newBuilder(ProtoUtils.marshaller(empty), ProtoUtils.marshaller(empty))
            .setType(MethodDescriptor.MethodType.UNARY).setFullMethodName("pay.Pay/Who").build();
        MethodDescriptor<StringValue, StringValue> hold = who.toBuilder().setFullMethodName("pay.Pay/Hold").build();
        for (; ; Thread.sleep(10)) {
            for (int held = 0; held < Integer.parseInt(arguments[1]); held++) {
                ClientCalls.futureUnaryCall(channel.newCall(hold, CallOptions.DEFAULT), empty);
            }
            try {
                System.out.println("ok " + ClientCalls.blockingUnaryCall(channel, who, CallOptions.DEFAULT, empty).getValue());
            } catch (StatusRuntimeException e) {
                System.out.println("failed " + e.getMessage().replace('\n', ' '));
            }
        }
    }
}
