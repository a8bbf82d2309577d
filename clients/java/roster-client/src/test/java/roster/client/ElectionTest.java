package roster.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static roster.client.FakeNode.next;

import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;

class ElectionTest {
    @Test
    void a_follower_leaves_a_silent_node_and_learns_of_the_new_leader() throws Exception {
        BlockingQueue<Optional<String>> leaders = new LinkedBlockingQueue<>();
        try (FakeNode first = new FakeNode(); FakeNode second = new FakeNode()) {
            first.state = "{'value':'one'}";
            second.state = "{'value':'two'}";
            Roster roster = new Roster(new Nodes(first.address() + "," + second.address(), null, null, false), null);
            try (Roster.Watcher<Optional<String>> watcher = roster.watchLeader("boss", leaders::add)) {
                assertEquals("restart=initial-state&election=boss&subscriber", next(first.watches));
                first.sendInitialState();
                assertEquals(Optional.of("one"), next(leaders));

                first.isSilent = true;
                next(second.watches);
                second.send("{'event':'put','kind':'election','revision':11}");
                assertEquals(Optional.of("two"), next(leaders));
            }
        }
    }
}
