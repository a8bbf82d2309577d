package roster.sentinel;

import com.alibaba.csp.sentinel.init.InitFunc;
import com.alibaba.csp.sentinel.log.RecordLog;

/** Starts the {@link TokenServerElection} if {@code roster.token-server} is true. Sentinel runs this when it initializes. */
public final class RosterTokenServer implements InitFunc {
    @Override
    public void init() {
        if (!Boolean.parseBoolean(Settings.get(Settings.TOKEN_SERVER, "false"))) {
            return;
        }
        Thread thread = new Thread(() -> {
            try {
                new TokenServerElection().run();
            } catch (NoClassDefFoundError e) {
                RecordLog.error("[Roster] " + Settings.TOKEN_SERVER + " needs the modules sentinel-cluster-client-default "
                    + "and sentinel-cluster-server-default", e);
            } catch (IllegalArgumentException e) {
                RecordLog.error("[Roster] A setting for " + Settings.TOKEN_SERVER + " is invalid", e);
            } catch (InterruptedException e) {
                Thread.currentThread().interrupt();
            }
        }, "roster-token-server");
        thread.setDaemon(true);
        thread.start();
    }
}
