package roster.sentinel.sample;

import com.alibaba.csp.sentinel.Entry;
import com.alibaba.csp.sentinel.SphU;
import com.alibaba.csp.sentinel.slots.block.BlockException;

/** Calls one Sentinel resource at a steady rate until the process is stopped. */
public final class SampleService {
    private SampleService() {
    }

    /** @param args name of the resource, and calls per second from 1 to 1,000 */
    public static void main(String[] args) throws InterruptedException {
        long pauseMs = 1000 / Integer.parseInt(args[1]);
        while (true) {
            Entry entry = null;
            try {
                entry = SphU.entry(args[0]);
            } catch (BlockException e) {
                // Nothing to do: Sentinel has already counted the blocked call for the dashboard's charts.
            } finally {
                if (entry != null) {
                    entry.exit();
                }
            }
            Thread.sleep(pauseMs);
        }
    }
}
