package roster.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static roster.client.FakeNode.next;

import java.io.IOException;
import java.util.List;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.FutureTask;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** Clients spread over the nodes, and return to their own node after a failover. */
class SpreadingTest {
    private final FakeNode first = new FakeNode();
    private final FakeNode second = new FakeNode();
    private final FakeNode third = new FakeNode();
    private final Nodes nodes = new Nodes(first.address() + "," + second.address() + "," + third.address(), null, null, false);

    SpreadingTest() throws IOException {
    }

    @AfterEach
    void closeNodes() {
        List.of(first, second, third).forEach(FakeNode::close);
    }

    private static void waitUntil(BooleanSupplier condition) throws InterruptedException {
        long giveUp = Call.nowMs() + 20_000;
        while (!condition.getAsBoolean()) {
            assertTrue(Call.nowMs() < giveUp, "the condition does not become true");
            Thread.sleep(5);
        }
    }

    private static Set<String> starts(Supplier<Nodes> newClient) {
        return Stream.generate(newClient).limit(100).map(Nodes::current).collect(Collectors.toSet());
    }

    private void returnTo(FakeNode node) throws Exception {
        node.isReady = true;
        nodes.returnCheckAtMs.set(Call.nowMs());
        nodes.send("GET", "/v1/apps", 5_000);
        waitUntil(() -> nodes.current().endsWith(node.address()));
    }

    @Test
    void clients_start_at_all_endpoints_unless_they_keep_the_order() {
        assertEquals(Set.of("http://a:1", "http://b:1", "http://c:1"), starts(() -> new Nodes("a:1,b:1,c:1")));
        assertEquals(Set.of("http://a:1"), starts(() -> new Nodes("a:1,b:1,c:1", null, null, false)));
    }

    @Test
    void a_client_returns_to_the_first_earlier_endpoint_that_is_ready() throws Exception {
        first.isReady = false;
        second.isReady = false;
        nodes.send("GET", "/v1/apps", 5_000);
        returnTo(second);
        returnTo(first);
        assertEquals(List.of(2, 1, 0), List.of(first.checks.get(), second.checks.get(), third.checks.get()));
    }

    @Test
    void a_client_checks_its_endpoints_at_once_after_falling_back() throws Exception {
        first.state = "{'cluster_id':'c','nodes':[{'id':'2','api':'" + second.address() + "'}]}";
        second.state = "{'cluster_id':'c','id':'2'}";
        Nodes client = new Nodes(first.address());
        client.send("GET", "/v1/apps", 5_000);
        waitUntil(() -> client.count() == 2);
        client.leave(client.current());
        client.send("GET", "/v1/apps", 5_000);
        waitUntil(() -> client.current().endsWith(first.address()));
    }

    @Test
    void a_long_poll_in_flight_is_left_alone_and_does_not_undo_a_return() throws Exception {
        first.isReady = false;
        nodes.send("GET", "/v1/apps", 5_000);
        FutureTask<Nodes.Response> poll = new FutureTask<>(() -> nodes.send("GET", "/v1/changes", 30_000));
        Background.start("poll", poll);
        CountDownLatch changed = next(second.longPolls);
        returnTo(first);
        changed.countDown();
        assertEquals(200, poll.get().status);
        assertEquals("http://" + first.address(), nodes.current());
    }

    @Test
    void a_watch_follows_a_return_but_not_the_failover_of_another_call() throws Exception {
        first.isReady = false;
        BlockingQueue<Boolean> batches = new LinkedBlockingQueue<>();
        try (Watch watch = new Roster(nodes, null).watch("app=pay", (events, isInitial) -> batches.add(isInitial))) {
            next(second.watches);
            second.sendInitialState();
            next(batches);

            second.isReady = false;
            nodes.send("GET", "/v1/apps", 5_000);
            second.send("{'event':'bookmark','revision':11}", "{'event':'put','revision':12}");
            next(batches);

            first.isReady = true;
            nodes.returnCheckAtMs.set(Call.nowMs());
            second.send("{'event':'bookmark','revision':13}");
            waitUntil(() -> nodes.returns() == 1);
            second.send("{'event':'bookmark','revision':13}");
            assertEquals("restart=initial-state&app=pay&from=13", next(first.watches));
            assertTrue(third.watches.isEmpty());
        }
    }
}
