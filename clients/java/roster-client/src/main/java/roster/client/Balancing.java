package roster.client;

import com.google.gson.JsonObject;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Predicate;
import java.util.stream.IntStream;

/**
 * How an app's split, zones, weights and warm-up give each instance its share of the calls.
 * docs/reference/balancing.md is the specification.
 */
final class Balancing {
    /** The warmth of an instance that has just come into service. */
    private static final double WARMTH_MIN = 0.1;

    /** The percentages of the versions that have more than 0. */
    private final Map<String, Integer> split = new HashMap<>();
    /** 0 if zones are ignored. */
    private final int ownZoneFirst;
    private final String ownZone;
    private final long warmUpMs;

    /** An instance that is in service, and that the caller can use. */
    static final class Candidate {
        final String version;
        final String zone;
        final boolean isUp;
        final double warmth;
        final double warmWeight;

        Candidate(String version, String zone, boolean isUp, int weight, double warmth) {
            this.version = version;
            this.zone = zone;
            this.isUp = isUp;
            this.warmth = warmth;
            this.warmWeight = weight * warmth;
        }
    }

    /** Reads the policy from an app as the API returns it. {@code ownZone} is empty if the caller has no zone. */
    Balancing(JsonObject app, String ownZone) {
        this.ownZone = ownZone;
        warmUpMs = app.has("warm_up") ? Lease.millis(app.get("warm_up").getAsString()) : 0;
        ownZoneFirst = app.has("own_zone_first") && !ownZone.isEmpty() ? app.get("own_zone_first").getAsInt() : 0;
        if (app.has("split")) {
            app.getAsJsonObject("split").entrySet().forEach(it -> split.put(it.getKey(), it.getValue().getAsInt()));
            split.values().removeIf(percent -> percent == 0);
        }
    }

    /** Returns the part of its weight that an instance has after this time in service. */
    double warmth(long ageMs) {
        return warmUpMs == 0 ? 1 : Math.min(Math.max((double) ageMs / warmUpMs, WARMTH_MIN), 1);
    }

    /** Returns a number for each candidate, to which its share is proportional. It is 0 for one that gets no calls. */
    double[] weights(List<Candidate> candidates) {
        double[] weights = new double[candidates.size()];
        boolean isSplit = false;
        for (Map.Entry<String, Integer> version : split.entrySet()) {
            int[] group = near(candidates, it -> it.version.equals(version.getKey()));
            double total = Arrays.stream(group).mapToDouble(at -> candidates.get(at).warmWeight).sum();
            double warmth = Arrays.stream(group).mapToDouble(at -> candidates.get(at).warmth).max().orElse(0);
            for (int at : group) {
                weights[at] = version.getValue() * warmth * candidates.get(at).warmWeight / total;
                isSplit = true;
            }
        }
        if (!isSplit) {
            for (int at : near(candidates, any -> true)) {
                weights[at] = candidates.get(at).warmWeight;
            }
        }
        return weights;
    }

    /** Returns the indexes of a group's members: only those in the caller's zone, if enough of them are up there. */
    private int[] near(List<Candidate> candidates, Predicate<Candidate> isMember) {
        int[] group = IntStream.range(0, candidates.size()).filter(at -> isMember.test(candidates.get(at))).toArray();
        if (ownZoneFirst == 0) {
            return group;
        }
        int[] inZone = Arrays.stream(group).filter(at -> candidates.get(at).zone.equals(ownZone)).toArray();
        return Arrays.stream(inZone).filter(at -> candidates.get(at).isUp).count() >= ownZoneFirst ? inZone : group;
    }
}
