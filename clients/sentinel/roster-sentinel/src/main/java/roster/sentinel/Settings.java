package roster.sentinel;

import com.alibaba.csp.sentinel.config.SentinelConfig;
import com.alibaba.csp.sentinel.transport.config.TransportConfig;
import com.alibaba.csp.sentinel.util.StringUtil;
import java.util.Locale;
import roster.client.Nodes;

/** Settings from Sentinel's configuration: system properties and {@code sentinel.properties}. */
final class Settings {
    /** Setting that, when {@code false}, keeps Roster from changing the rules of this process. */
    static final String RULES = "roster.rules";
    static final String TOKEN_FILE = "roster.token-file";
    static final String CA_FILE = "roster.ca-file";
    /** Setting that, when {@code false}, keeps the order of the nodes. */
    static final String SHUFFLE_ENDPOINTS = "roster.shuffle-endpoints";
    /** If this setting is {@code true}, an app's processes elect one of themselves as Sentinel's token server. */
    static final String TOKEN_SERVER = "roster.token-server";

    private Settings() {
    }

    /** Returns a client for the configured Roster nodes, or null if no node is configured. */
    static Nodes nodes() {
        String addresses = SentinelConfig.getConfig(TransportConfig.CONSOLE_SERVER);
        return StringUtil.isBlank(addresses) ? null : nodes(addresses);
    }

    /** Returns a client for the Roster nodes at these addresses. It uses this process's token and CA settings. */
    static Nodes nodes(String addresses) {
        boolean shuffle = !"false".equals(SentinelConfig.getConfig(SHUFFLE_ENDPOINTS));
        return new Nodes(addresses, file(TOKEN_FILE), file(CA_FILE), shuffle);
    }

    /** Returns the value of a setting, falling back to its environment variable, such as {@code ROSTER_TOKEN_FILE}. */
    private static String file(String setting) {
        String file = SentinelConfig.getConfig(setting);
        return file == null ? System.getenv(setting.toUpperCase(Locale.ROOT).replaceAll("[.-]", "_")) : file;
    }

    /** Returns the value of a setting, or {@code otherwise} if it is not set. */
    static String get(String setting, String otherwise) {
        String value = SentinelConfig.getConfig(setting);
        return StringUtil.isBlank(value) ? otherwise : value.trim();
    }

    static boolean appliesRules() {
        return !"false".equals(SentinelConfig.getConfig(RULES));
    }
}
