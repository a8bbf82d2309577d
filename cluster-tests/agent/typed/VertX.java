import io.vertx.core.Future;
import io.vertx.core.Vertx;
import io.vertx.ext.consul.CheckOptions;
import io.vertx.ext.consul.ConsulClient;
import io.vertx.ext.consul.ConsulClientOptions;
import io.vertx.ext.consul.HealthState;
import io.vertx.ext.consul.ServiceOptions;
import java.util.List;
import java.util.Map;

/** Uses the Vert.x client to register with the agent at the given port, and prints what each kind of read returns. */
class VertX {
    public static void main(String[] arguments) {
        var vertx = Vertx.vertx();
        try {
            run(ConsulClient.create(vertx, new ConsulClientOptions().setHost("127.0.0.1").setPort(Integer.parseInt(arguments[0]))));
        } finally {
            vertx.close();
        }
    }

    static void run(ConsulClient consul) {
        await(consul.registerService(new ServiceOptions().setId("pay-1").setName("pay").setPort(80).setTags(List.of("b", "metrics"))
            .setMeta(Map.of("metrics", "/m")).setCheckOptions(new CheckOptions().setTtl("1h"))));
        await(consul.passCheck("service:pay-1"));

        var host = await(consul.agentInfo()).getJsonObject("Config").getString("NodeName");
        var own = await(consul.localServices()).get(0);
        var found = await(consul.healthServiceNodes("pay", true)).getList().get(0);
        System.out.println("own " + own.getTags() + " [" + own.getId() + "] [" + await(consul.localChecks()).get(0).getId() + "]");
        System.out.println("found " + found.getNode().getName() + " " + found.getService().getTags() + " " + found.getService().getMeta());
        System.out.println("catalogue " + await(consul.catalogServiceNodes("pay")).getList().get(0).getPort());
        System.out.println("node [" + await(consul.catalogNodeServices(host)).getList().get(0).getId() + "]");
        System.out.println("hosts " + await(consul.catalogNodes()).getList().size());
        System.out.println("checks " + await(consul.healthState(HealthState.PASSING)).getList().size());
        await(consul.deregisterService("pay-1"));
    }

    static <T> T await(Future<T> future) {
        return future.toCompletionStage().toCompletableFuture().join();
    }
}
