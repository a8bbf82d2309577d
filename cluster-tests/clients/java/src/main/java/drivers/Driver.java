package drivers;

import java.io.BufferedReader;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import roster.client.Drain;
import roster.client.Instance;
import roster.client.Instances;
import roster.client.Lock;
import roster.client.Registration;
import roster.client.Ring;
import roster.client.Roster;
import roster.client.RosterException;
import roster.client.ShardWorker;

/** Lets the conformance suite drive the Java client. driver.py describes the commands. */
public final class Driver {
    private static final Duration TTL = Duration.ofSeconds(5);

    private final Roster roster = Roster.fromEnvironment("driver");
    private Registration registration;
    private volatile boolean isReplaced;
    private Instances cache;
    private Instances.Choice choice;
    private Lock lock;
    private Supplier<Ring> ring;
    private ShardWorker worker;

    public static void main(String[] arguments) throws IOException {
        Driver driver = new Driver();
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            try {
                System.out.println(driver.run(line.split(" ")));
            } catch (RosterException e) {
                System.out.println("error " + e.code() + " " + e.getMessage());
            }
        }
    }

    private Object run(String[] words) throws IOException {
        switch (words[0]) {
            case "register" -> {
                registration = roster.register(Instance.of(words[1], words[2], "127.0.0.1", Integer.parseInt(words[3])).withTtl(TTL));
                registration.onEnded(why -> isReplaced = true);
            }
            case "registration" -> {
                return isReplaced ? "replaced" : registration.isSafe() ? "safe" : "unsafe";
            }
            case "drain" -> {
                Drain drain = registration.drain(Duration.ofSeconds(Long.parseLong(words[1])));
                return drain.isComplete() + " " + drain.lacking().size();
            }
            case "leave" -> registration.close();
            case "follow" -> cache = roster.follow(words[1]);
            case "instances" -> {
                return cache.list().stream().map(Instance::id).collect(Collectors.joining(" "));
            }
            case "old" -> {
                return cache.isOld();
            }
            case "refused" -> {
                return cache.failure().isPresent();
            }
            case "choose" -> {
                endCall();
                choice = cache.choose().orElse(null);
                return choice == null ? "" : choice.instance().id();
            }
            case "call-ended" -> endCall();
            case "unfollow" -> cache.close();
            case "lock" -> {
                return hold(roster.lock(words[1], TTL), Duration.ofSeconds(Long.parseLong(words[2])));
            }
            case "lead" -> {
                return hold(roster.candidacy(words[1], words[2], TTL), Duration.ofDays(1));
            }
            case "held" -> {
                return lock.isHeld();
            }
            case "release" -> lock.close();
            case "ring" -> ring = roster.followRing(words[1]);
            case "owner" -> {
                return Objects.requireNonNullElse(ring.get().owner(words[1]), "");
            }
            case "work" -> worker = roster.work(words[1], Instance.of(words[2], words[3], "", 0).withTtl(TTL),
                new Journal(new FileOutputStream(words[4], true), words[3], ConcurrentHashMap.newKeySet()));
            case "stop-working" -> worker.close();
            default -> throw new IllegalArgumentException(words[0]);
        }
        return "ok";
    }

    private void endCall() {
        if (choice != null) {
            choice.close();
        }
    }

    private Object hold(Lock request, Duration wait) throws RosterException {
        if (!request.acquire(wait)) {
            request.close();
            return "error lock-held";
        }
        lock = request;
        return lock.fencingToken();
    }

    private record Journal(FileOutputStream file, String worker, Set<String> tried) implements ShardWorker.Listener {
        @Override
        public void start(String shard, long fencingToken) {
            write("start", shard, fencingToken);
        }

        @Override
        public void stop(String shard, long fencingToken) {
            write("stop", shard, fencingToken);
        }

        private void write(String what, String shard, long fencingToken) {
            if (worker.equals("clumsy") && tried.add(what + shard)) {
                throw new AssertionError("a callback fails");
            }
            try {
                file.write("%s %s %s %d\n".formatted(what, worker, shard, fencingToken).getBytes());
            } catch (IOException e) {
                throw new UncheckedIOException(e);
            }
        }
    }
}
