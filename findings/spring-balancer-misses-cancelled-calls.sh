#!/usr/bin/env bash
# Spring Cloud LoadBalancer: a WebClient call that Reactor's `timeout` cancels starts, but never completes.
#
# Expected: a LoadBalancerLifecycle receives `onComplete` for each `onStartRequest`, with SUCCESS, FAILED or DISCARD, so that it
# can count the open calls of an instance.
# Happens: it does after the HTTP client's own timeout. After `Mono.timeout`, `onComplete` is never called, and the call
# counts as open forever.
#
# Seen with spring-cloud-commons 5.1.1 and spring-webflux 7.1.1 on 2026-12-31:
#   timeout of the HTTP client: [started, FAILED]
#   timeout of Reactor: [started]
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

cat > pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.springframework</groupId><artifactId>spring-webflux</artifactId><version>7.1.1</version></dependency>
    <dependency><groupId>org.springframework.cloud</groupId><artifactId>spring-cloud-commons</artifactId><version>5.1.1</version></dependency>
  </dependencies>
</project>
XML
cat > Finding.java <<'JAVA'
import java.net.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.CopyOnWriteArrayList;
import org.springframework.cloud.client.*;
import org.springframework.cloud.client.loadbalancer.*;
import org.springframework.cloud.client.loadbalancer.reactive.*;
import org.springframework.http.client.reactive.JdkClientHttpConnector;
import org.springframework.web.reactive.function.client.WebClient;
import reactor.core.publisher.Mono;

public class Finding implements ReactiveLoadBalancer.Factory<ServiceInstance>, LoadBalancerLifecycle<Object, Object, ServiceInstance> {
    final List<String> heard = new CopyOnWriteArrayList<>();
    static int port;

    public static void main(String[] arguments) throws Exception {
        try (ServerSocket slow = new ServerSocket(0, 10, InetAddress.getByName("127.0.0.1"))) {
            port = slow.getLocalPort();
            System.out.println("timeout of the HTTP client: " + new Finding().call(2, 30));
            System.out.println("timeout of Reactor: " + new Finding().call(3, 1));
        }
    }

    List<String> call(int clientSeconds, int reactorSeconds) throws Exception {
        JdkClientHttpConnector connector = new JdkClientHttpConnector();
        connector.setReadTimeout(Duration.ofSeconds(clientSeconds));
        WebClient.builder().clientConnector(connector).filter(new ReactorLoadBalancerExchangeFilterFunction(this, List.of())).build()
            .get().uri("http://pay/").retrieve().toBodilessEntity()
            .timeout(Duration.ofSeconds(reactorSeconds)).onErrorComplete().block();
        Thread.sleep(4_000);
        return heard;
    }

    public void onStart(Request<Object> request) {}
    public void onStartRequest(Request<Object> request, Response<ServiceInstance> chosen) { heard.add("started"); }
    public void onComplete(CompletionContext<Object, ServiceInstance, Object> end) { heard.add(end.status().name()); }

    public ReactiveLoadBalancer<ServiceInstance> getInstance(String app) {
        return request -> Mono.just(new DefaultResponse(new DefaultServiceInstance("a", app, "127.0.0.1", port, false)));
    }

    public <X> Map<String, X> getInstances(String app, Class<X> type) { return Map.of("own", type.cast(this)); }
    public <X> X getInstance(String app, Class<?> type, Class<?>... generics) { return null; }
    public LoadBalancerProperties getProperties(String app) { return new LoadBalancerProperties(); }
}
JAVA
mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies >&2
java -cp 'target/dependency/*' Finding.java | tee output
diff - output <<'TEXT' || { echo "the behaviour has changed" >&2; exit 1; }
timeout of the HTTP client: [started, FAILED]
timeout of Reactor: [started]
TEXT
