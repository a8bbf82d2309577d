package roster.sentinel.dashboard;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.alibaba.csp.sentinel.node.metric.MetricNode;
import com.alibaba.fastjson.JSON;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

class MetricLogTest {
    private final MetricLog log = new MetricLog();

    /**
     * Reads two responses with a machine's metrics, up to second 15, into {@code log}. The machine sends a heartbeat
     * between them, which proves that it sent the responses, and not another app that took over its address.
     */
    private void readProvedLog() {
        assertTrue(log.read(lines(6, 9), 5_000, 10_000));
        assertFalse(log.provesIdentity());
        assertTrue(log.read(lines(9, 15), 12_000, 16_000));
        assertTrue(log.provesIdentity());
    }

    @Test
    void another_app_at_the_address_is_noticed_at_its_first_response() {
        readProvedLog();
        assertFalse(log.read(lines(17, 21), 12_000, 22_000));
        assertFalse(log.read(lines(17, 27), 12_000, 28_000));
    }

    @Test
    void a_machine_that_lost_its_log_is_accepted_after_its_next_heartbeat() {
        readProvedLog();
        assertFalse(log.read(lines(17, 21), 12_000, 22_000));
        assertTrue(log.read(lines(17, 27), 24_000, 28_000));
        assertFalse(log.provesIdentity());
    }

    @Test
    void another_dashboard_recognizes_a_machine_whose_heartbeats_reach_no_node() {
        readProvedLog();
        MetricLog copy = asSent();
        assertEquals(15_000, copy.overlap(60_000));
        copy.fail(70_000);
        assertTrue(copy.read(lines(15, 75), 12_000, 76_000));
        assertTrue(copy.provesIdentity());
    }

    @Test
    void a_machine_without_calls_is_accepted_until_it_does_not_respond() {
        assertTrue(log.read(lines(1, 0), 5_000, 10_000));
        log.fail(16_000);
        assertFalse(log.read(lines(1, 0), 5_000, 22_000));
        assertTrue(log.read(lines(1, 0), 25_000, 28_000));
    }

    @Test
    void the_first_second_after_a_restart_is_no_proof() {
        readProvedLog();
        assertTrue(log.read(Stream.concat(lines(15, 15).stream(), lines(21, 21).stream()).toList(), 12_000, 22_000));
        assertEquals(15_000, log.second());
    }

    @Test
    void the_last_line_is_in_the_first_file_if_processes_share_a_directory() {
        log.read(Stream.concat(lines(1, 2).stream(), lines(1, 3).stream()).toList(), 500, 4_000);
        assertEquals(2_000, log.second());
    }

    @Test
    void the_part_of_a_dashboard_that_left_after_a_handover_is_read_again_and_no_other() {
        Set<Long> all = Set.of(1L, 2L, 3L);
        log.stored(1, 6_000, all);
        log.stored(2, 12_000, all);
        log.stored(3, 18_000, all);
        MetricLog copy = asSent();
        assertEquals(18_000, copy.missingFrom(all));

        Set<Long> alive = Set.of(1L, 3L);
        assertEquals(6_000, copy.missingFrom(alive));
        assertEquals(List.of(6_000, 11_000, 18_000),
            Stream.of(5_000, 6_000, 11_000, 12_000, 17_000, 18_000).filter(at -> copy.isMissing(at, alive)).toList());
        copy.stored(3, 24_000, alive);
        assertEquals(24_000, copy.missingFrom(alive));
    }

    @Test
    void parts_that_charts_no_longer_show_are_forgotten() {
        Set<Long> all = Set.of(1L, 2L);
        log.stored(1, 6_000, all);
        log.stored(2, Metrics.RETENTION_MS, all);
        assertEquals(Map.of(0L, 1L, 6_000L, 2L), log.storedBy);
        log.stored(2, Metrics.RETENTION_MS + 6_000, all);
        assertEquals(Map.of(6_000L, 2L), log.storedBy);
    }

    /** Returns the log as another dashboard receives it. */
    private MetricLog asSent() {
        return JSON.parseObject(JSON.toJSONString(log), MetricLog.class);
    }

    /** Returns one line of Sentinel's metric log for each second from {@code first} to {@code last}. */
    private static List<MetricNode> lines(int first, int last) {
        return IntStream.rangeClosed(first, last).mapToObj(second -> {
            MetricNode node = new MetricNode();
            node.setTimestamp(second * 1_000L);
            node.setResource("checkout");
            return node;
        }).toList();
    }
}
