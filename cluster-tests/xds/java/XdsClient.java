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
        for (; ; Thread.sleep(10)) {
            try {
                System.out.println("ok " + ClientCalls.blockingUnaryCall(channel, who, CallOptions.DEFAULT, empty).getValue());
            } catch (StatusRuntimeException e) {
                System.out.println("failed " + e.getMessage().replace('\n', ' '));
            }
        }
    }
}
