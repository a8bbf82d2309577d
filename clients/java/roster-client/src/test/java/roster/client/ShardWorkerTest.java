package roster.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static roster.client.FakeNode.next;

import java.time.Duration;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** In these scenarios, each shard has the fencing token 7. */
class ShardWorkerTest implements ShardWorker.Listener {
    private static final String HELD = "'revoking':false";
    private static final String REVOKING = "'revoking':true";
    private static final String PREPARE = "'revoking':false,'handover':'prepare'";
    private static final String OVERLAP = "'revoking':false,'handover':'overlap'";

    private final BlockingQueue<String> calls = new LinkedBlockingQueue<>();
    /** What the callbacks do after they are recorded, by their entry in {@code calls}. */
    private final Map<String, Runnable> behaviour = new ConcurrentHashMap<>();
    private final Map<String, Shard> shards = new ConcurrentHashMap<>();
    private FakeNode node;
    private ShardWorker worker;

    @BeforeEach
    void startNode() throws Exception {
        node = new FakeNode();
    }

    @AfterEach
    void close() throws Exception {
        worker.close();
        node.close();
    }

    @Test
    void the_list_is_read_once_and_then_changed_by_the_events_of_its_set() throws Exception {
        String watch = work("{'shards':[" + listed("a", HELD) + "]}");
        assertEquals("restart=initial-state&app=workers&id=w&subscriber&from=10", watch);
        expectCalls("prepare a", "start a");

        node.send(put("worker", "other", HELD).replace("jobs", "other-set"), put("worker", "a", REVOKING));
        expectCalls("stop a");
        expectReport("release {'shards':[{'shard':'a','fencing_token':7}]}");
        assertNull(shards.get("other"));
    }

    @Test
    void the_list_is_read_again_when_the_changes_are_compacted() throws Exception {
        work("{'shards':[]}");
        node.state = "{'shards':[" + listed("a", HELD) + "]}";
        node.send("{'event':'compacted'}");
        node.sendInitialState();
        expectCalls("prepare a", "start a");
    }

    @Test
    void all_work_stops_when_the_instance_is_deleted() throws Exception {
        work("{'shards':[" + listed("a", HELD) + "]}");
        expectCalls("prepare a", "start a");
        node.state = "{'shards':[]}";
        node.send("{'event':'delete','kind':'instance','revision':11}");
        expectCalls("stop a");
    }

    @Test
    void an_incoming_shard_is_prepared_and_starts_only_when_it_is_held() throws Exception {
        work("{'shards':[],'incoming':[" + listed("a", PREPARE) + "]}");
        expectCalls("prepare a");
        expectReport("ready {'shards':[{'shard':'a','fencing_token':7}]}");
        assertNull(calls.peek());

        node.send(delete("handover", "a").replace("}", ",'more':true}"), put("worker", "a", HELD));
        expectCalls("start a");
    }

    @Test
    void a_cancelled_handover_is_discarded() throws Exception {
        work("{'shards':[]}");
        node.send(put("handover", "a", PREPARE));
        expectCalls("prepare a");
        node.send(delete("handover", "a"));
        expectCalls("discard a");
    }

    @Test
    void with_overlap_a_shard_starts_and_is_then_ready_after_the_delay() throws Exception {
        work("{'shards':[],'incoming':[" + listed("a", OVERLAP) + "]}");
        expectCalls("prepare a", "start a");
        expectReport("ready {'delay':'3000ms','shards':[{'shard':'a','fencing_token':7}]}");
    }

    @Test
    void a_prepare_that_hangs_fails_its_shard_and_holds_up_no_other() throws Exception {
        CompletableFuture<Void> obstacle = new CompletableFuture<>();
        behaviour.put("prepare a", obstacle::join);
        work("{'shards':[" + listed("a", HELD) + "],'prepare_timeout':'2s'}");
        expectCalls("prepare a");
        node.send(put("worker", "b", HELD));
        expectCalls("prepare b", "start b");
        expectFailure("a", "the shard was not prepared within 2000 ms");

        obstacle.complete(null);
        expectCalls("discard a");
    }

    @Test
    void a_prepare_that_fails_three_times_is_reported() throws Exception {
        failTimes(3, "prepare a");
        work("{'shards':[" + listed("a", HELD) + "]}");
        expectCalls("prepare a", "prepare a", "prepare a", "discard a");
        expectFailure("a", "java.lang.IllegalStateException: no disk");
    }

    @Test
    void a_start_that_fails_three_times_is_released_without_its_error_on_an_old_node() throws Exception {
        node.isOld = true;
        failTimes(3, "start a");
        work("{'shards':[" + listed("a", HELD) + "]}");
        expectCalls("prepare a", "start a", "start a", "start a", "discard a");
        expectReport("release {'shards':[{'shard':'a','fencing_token':7}]}");
    }

    @Test
    void work_that_fails_is_released_only_after_its_stop_has_succeeded() throws Exception {
        failTimes(4, "stop a");
        work("{'shards':[" + listed("a", HELD) + "]}");
        expectCalls("prepare a", "start a");
        shards.get("a").fail("corrupt");
        expectCalls("stop a", "stop a", "stop a", "stop a");
        assertNull(node.reports.peek());
        expectCalls("stop a");
        expectFailure("a", "corrupt");
    }

    @Test
    void the_latest_valid_cost_is_reported() throws Exception {
        work("{'shards':[" + listed("a", HELD) + "]}");
        expectCalls("prepare a", "start a");
        Shard shard = shards.get("a");
        shard.setCost(1);
        shard.setCost(2.5);
        for (double invalid : new double[] {-1, 1_000_001, Double.NaN}) {
            assertThrows(IllegalArgumentException.class, () -> shard.setCost(invalid));
        }
        expectReport("costs {'costs':{'a':2.5}}");
    }

    @Override
    public void prepare(Shard shard) {
        shards.put(shard.name(), shard);
        called("prepare " + shard.name());
    }

    @Override
    public void discard(Shard shard) {
        called("discard " + shard.name());
    }

    @Override
    public void start(String shard, long fencingToken) {
        called("start " + shard);
    }

    @Override
    public void stop(String shard, long fencingToken) {
        called("stop " + shard);
    }

    @Override
    public Duration overlap() {
        return Duration.ofSeconds(3);
    }

    private void called(String call) {
        calls.add(call);
        behaviour.getOrDefault(call, () -> { }).run();
    }

    private void failTimes(int times, String call) {
        AtomicInteger left = new AtomicInteger(times);
        behaviour.put(call, () -> {
            if (left.getAndDecrement() > 0) {
                throw new IllegalStateException("no disk");
            }
        });
    }

    /** Starts a worker that is assigned {@code list}. Returns the query of its watch. */
    private String work(String list) throws Exception {
        node.state = list;
        worker = new Roster(new Nodes(node.address()), null).work("jobs", Instance.of("workers", "w", "", 0), this);
        return next(node.watches);
    }

    private void expectCalls(String... expected) throws Exception {
        for (String call : expected) {
            assertEquals(call, next(calls));
        }
    }

    private void expectReport(String report) throws Exception {
        assertEquals(report, next(node.reports));
    }

    private void expectFailure(String shard, String error) throws Exception {
        expectReport("release {'shards':[{'shard':'%s','fencing_token':7,'error':'%s'}]}".formatted(shard, error));
    }

    private static String listed(String shard, String state) {
        return "{'shard':'%s','fencing_token':7,%s}".formatted(shard, state);
    }

    private static String put(String kind, String shard, String state) {
        return "{'event':'put','kind':'%s','set':'jobs','shard':'%s','revision':11,'value':%s}"
            .formatted(kind, shard, listed(shard, state));
    }

    private static String delete(String kind, String shard) {
        return "{'event':'delete','kind':'%s','set':'jobs','shard':'%s','revision':11}".formatted(kind, shard);
    }
}
