#!/usr/bin/env bash
# grpc-java: round_robin keeps calling a server that its resolver has withdrawn.
#
# Expected: when a resolver says that a service has no addresses, its former servers get no more calls, whatever the
# balancer is.
# Happens: pick_first fails the calls. round_robin rejects the empty list and keeps its connections. So the last
# instance of a service cannot be removed, unless the resolver invents an address.
#
# Seen with grpc-java 1.85.1 on 2026-12-31:
#   pick_first: OK with one address, UNAVAILABLE with none
#   round_robin: OK with one address, OK with none
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

cat > pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-netty-shaded</artifactId><version>1.85.1</version></dependency>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-services</artifactId><version>1.85.1</version></dependency>
  </dependencies>
</project>
XML
cat > Finding.java <<'JAVA'
import io.grpc.*;
import io.grpc.health.v1.*;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.protobuf.services.HealthStatusManager;
import java.net.*;
import java.util.List;
import java.util.concurrent.CompletableFuture;

public class Finding extends NameResolverProvider {
    static List<EquivalentAddressGroup> addresses;
    static NameResolver.Listener2 listener;
    static SynchronizationContext context;

    public static void main(String[] arguments) throws Exception {
        Server server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
            .addService(new HealthStatusManager().getHealthService()).build().start();
        NameResolverRegistry.getDefaultRegistry().register(new Finding());
        for (String policy : List.of("pick_first", "round_robin")) {
            addresses = List.of(new EquivalentAddressGroup(server.getListenSockets().get(0)));
            ManagedChannel channel = ManagedChannelBuilder.forTarget("list:///pay").defaultLoadBalancingPolicy(policy).usePlaintext().build();
            Status.Code before = call(channel);
            addresses = List.of();
            CompletableFuture.runAsync(Finding::resolve, context).join();
            System.out.println(policy + ": " + before + " with one address, " + call(channel) + " with none");
            channel.shutdownNow();
        }
        server.shutdownNow();
    }

    static Status.Code call(Channel channel) {
        try {
            HealthGrpc.newBlockingStub(channel).check(HealthCheckRequest.getDefaultInstance());
            return Status.Code.OK;
        } catch (StatusRuntimeException e) {
            return e.getStatus().getCode();
        }
    }

    static void resolve() {
        listener.onResult2(NameResolver.ResolutionResult.newBuilder().setAddressesOrError(StatusOr.fromValue(addresses)).build());
    }

    public NameResolver newNameResolver(URI target, NameResolver.Args args) {
        context = args.getSynchronizationContext();
        return new NameResolver() {
            public void start(Listener2 started) {
                listener = started;
                resolve();
            }

            public String getServiceAuthority() { return "pay"; }
            public void shutdown() {}
        };
    }

    public String getDefaultScheme() { return "list"; }
    protected boolean isAvailable() { return true; }
    protected int priority() { return 1; }
}
JAVA
mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies >&2
java -cp 'target/dependency/*' Finding.java | tee output
diff - output <<'TEXT' || { echo "the behaviour has changed" >&2; exit 1; }
pick_first: OK with one address, UNAVAILABLE with none
round_robin: OK with one address, OK with none
TEXT
