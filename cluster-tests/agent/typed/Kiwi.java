import java.util.List;
import java.util.Map;
import org.kiwiproject.consul.Consul;
import org.kiwiproject.consul.model.State;
import org.kiwiproject.consul.model.agent.ImmutableRegistration;
import org.kiwiproject.consul.model.agent.Registration;
import org.kiwiproject.consul.option.Options;

/** Uses Kiwi's client to register with the agent at the given port, and prints what each kind of read returns. */
class Kiwi {
    public static void main(String[] arguments) throws Exception {
        var consul = Consul.builder().withUrl("http://127.0.0.1:" + arguments[0]).build();
        var agent = consul.agentClient();
        agent.register(ImmutableRegistration.builder().id("pay-1").name("pay").port(80).tags(List.of("b", "metrics"))
            .meta(Map.of("metrics", "/m")).check(Registration.RegCheck.ttl(3600)).build());
        agent.pass("pay-1");

        var host = agent.getAgent().getConfig().getNodeName();
        var own = agent.getService("pay-1", Options.BLANK_QUERY_OPTIONS).getResponse();
        var found = consul.healthClient().getHealthyServiceInstances("pay").getResponse().get(0);
        System.out.println("own " + own.getTags() + " " + agent.getServices().keySet() + " " + agent.getChecks().keySet());
        System.out.println("found " + found.getNode().getNode() + " " + found.getService().getTags() + " " + found.getService().getMeta());
        System.out.println("catalogue " + consul.catalogClient().getService("pay").getResponse().get(0).getServicePort());
        System.out.println("node " + consul.catalogClient().getNode(host).getResponse().getServices().keySet());
        System.out.println("hosts " + agent.getMembers().size() + " " + consul.catalogClient().getNodes().getResponse().size());
        System.out.println("checks " + consul.healthClient().getNodeChecks(host).getResponse().size() + " "
            + consul.healthClient().getChecksByState(State.PASS).getResponse().size());
        agent.deregister("pay-1");
        System.exit(0);
    }
}
