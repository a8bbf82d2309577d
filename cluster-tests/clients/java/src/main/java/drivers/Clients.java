package drivers;

import roster.client.Nodes;
import roster.client.Roster;

final class Clients {
    private Clients() {
    }

    /** Like {@link Roster#fromEnvironment}, but keeps the order of the endpoints unless SHUFFLE_ENDPOINTS is set. */
    static Roster fromEnvironment(String app) {
        var environment = System.getenv();
        var nodes = new Nodes(environment.get("ROSTER_ENDPOINT"), environment.get("ROSTER_TOKEN_FILE"),
            environment.get("ROSTER_CA_FILE"), environment.containsKey("SHUFFLE_ENDPOINTS"));
        return new Roster(nodes, app, environment.getOrDefault("ROSTER_ZONE", ""));
    }
}
