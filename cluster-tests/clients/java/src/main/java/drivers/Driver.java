package drivers;

import java.io.BufferedReader;
import java.io.File;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.UncheckedIOException;
import java.net.ConnectException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import roster.client.Admission;
import roster.client.Drain;
import roster.client.Instance;
import roster.client.Instances;
import roster.client.Lock;
import roster.client.NotConnectedException;
import roster.client.NotOwnerException;
import roster.client.Registration;
import roster.client.Ring;
import roster.client.Roster;
import roster.client.RosterException;
import roster.client.Route;
import roster.client.Router;
import roster.client.Shard;
import roster.client.ShardWorker;

/** Lets the conformance suite drive the Java client. driver.py describes the commands. */
public final class Driver {
    private final Roster roster = Clients.fromEnvironment("driver");
    private Duration ttl = Duration.ofSeconds(5);
    private Registration registration;
    private Thread aside;
    private volatile String heard = "";
    private volatile boolean isReplaced;
    private Instances cache;
    private Instances.Choice choice;
    private Lock lock;
    private Supplier<Ring> ring;
    private Supplier<Optional<String>> leader;
    private ShardWorker worker;
    private Admission request;
    private Router router;

    public static void main(String[] arguments) throws IOException {
        Driver driver = new Driver();
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            String[] words = line.split(" ");
            switch (words[0]) {
                // Runs the rest of the line as a command in another thread, which prints the reply.
                case "aside" -> (driver.aside = new Thread(() -> driver.reply(Arrays.copyOfRange(words, 1, words.length)))).start();
                // Interrupts that thread. Prints no reply.
                case "interrupt" -> driver.aside.interrupt();
                default -> driver.reply(words);
            }
        }
    }

    private void reply(String[] words) {
        try {
            System.out.println(run(words));
        } catch (RosterException e) {
            System.out.println("error " + e.code() + " " + e.getMessage());
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    private Object run(String[] words) throws IOException {
        switch (words[0]) {
            // Sets the TTL, in seconds, for later commands.
            case "ttl" -> ttl = Duration.ofSeconds(Long.parseLong(words[1]));
            case "register", "register-if-absent" -> {
                Instance instance = Instance.of(words[1], words[2], "127.0.0.1", Integer.parseInt(words[3])).withTtl(ttl);
                registration = words[0].equals("register") ? roster.register(instance) : roster.registerIfAbsent(instance);
                registration.onEnded(why -> isReplaced = true);
            }
            case "registration" -> {
                return isReplaced ? "replaced" : registration.isSafe() ? "safe" : "unsafe";
            }
            case "drain" -> {
                Drain drain = registration.drain(Duration.ofSeconds(Long.parseLong(words[1])));
                return drain.isComplete() + " " + drain.lagging().size();
            }
            case "leave" -> registration.close();
            case "leave-interrupted" -> {
                Thread.currentThread().interrupt();
                registration.close();
                return Thread.interrupted() ? "ok" : "error the interrupt is lost";
            }
            case "subscribe" -> cache = roster.watchInstances(words[1]);
            case "instances" -> {
                return ids(cache.list());
            }
            // Adds three listeners to the empty cache: one fails, one hangs while a file exists, and one records the
            // ids.
            case "listen" -> {
                cache.addListener(instances -> {
                    if (!instances.isEmpty()) {
                        Thread.currentThread().interrupt();
                        throw new AssertionError("a listener fails");
                    }
                });
                cache.addListener(instances -> hangWhile(new File(words[1])));
                cache.addListener(instances -> heard = ids(instances));
            }
            // Watches an election with a listener that records the value, and then hangs while a file exists.
            case "watch-leader" -> leader = roster.watchLeader(words[1], value -> {
                heard = value.orElse("nobody");
                hangWhile(new File(words[2]));
            });
            // Watches an app's instances with a listener that fails a given number of times, and then records the
            // number of events.
            case "watch" -> {
                AtomicInteger failures = new AtomicInteger(Integer.parseInt(words[2]));
                roster.watch("kind=instance&app=" + words[1], (events, isInitial) -> {
                    if (failures.getAndDecrement() > 0) {
                        throw new AssertionError("a listener fails");
                    }
                    heard = String.valueOf(events.size());
                });
            }
            case "leader" -> {
                return leader.get().orElse("nobody");
            }
            case "heard" -> {
                return heard;
            }
            // Adds a listener for the end of the registration, which hangs while a file exists.
            case "on-ended" -> registration.onEnded(why -> {
                heard = why.code();
                hangWhile(new File(words[1]));
            });
            case "stale" -> {
                return cache.isStale();
            }
            case "rejected" -> {
                return cache.failure().isPresent();
            }
            case "choose" -> {
                endCall();
                choice = cache.choose().orElse(null);
                return choice == null ? "" : choice.instance().id();
            }
            case "call-ended" -> endCall();
            case "unsubscribe" -> cache.close();
            case "lock" -> {
                return hold(roster.lock(words[1], ttl), Duration.ofSeconds(Long.parseLong(words[2])));
            }
            case "lead" -> {
                return hold(roster.candidacy(words[1], words[2], ttl), Duration.ofDays(1));
            }
            case "held" -> {
                return lock.isHeld();
            }
            case "release" -> lock.close();
            case "ring" -> ring = roster.watchRing(words[1]);
            case "owner" -> {
                return Objects.requireNonNullElse(ring.get().owner(words[1]), "");
            }
            case "work" -> worker = roster.work(words[1], Instance.of(words[2], words[3], "", 0).withTtl(ttl),
                new Journal(words[4], new FileOutputStream(words[4], true), words[3], ConcurrentHashMap.newKeySet()));
            case "stop-working" -> worker.close();
            case "admit", "begin-request" -> {
                return admit(words[1], words[0].equals("begin-request"));
            }
            case "request-is-awaited" -> {
                return request.isStopping();
            }
            case "end-request" -> request.close();
            case "route" -> router = roster.route(words[1]);
            case "locate" -> {
                Route route = router.locate(words[1], Duration.ofSeconds(Long.parseLong(words[2])));
                return "%s %d %s %d".formatted(route.shard(), route.fencingToken(), route.owner().id(), route.owner().port());
            }
            case "call" -> {
                return call(words[1], Duration.ofSeconds(Long.parseLong(words[2])), List.of(words).subList(3, words.length));
            }
            default -> throw new IllegalArgumentException(words[0]);
        }
        return "ok";
    }

    private String admit(String key, boolean keepsRunning) {
        try {
            Admission admission = worker.admit(key);
            if (keepsRunning) {
                request = admission;
            } else {
                admission.close();
            }
            return admission.shard() + " " + admission.fencingToken();
        } catch (NotOwnerException e) {
            return "rejected";
        } catch (IllegalStateException e) {
            return "error - " + e.getMessage();
        }
    }

    private String call(String key, Duration timeout, List<String> results) {
        List<String> owners = new ArrayList<>();
        try {
            return router.call(key, timeout, route -> {
                String result = results.get(Math.min(owners.size(), results.size() - 1));
                owners.add(route.owner().id());
                switch (result) {
                    case "ok" -> { }
                    case "rejected" -> throw new NotOwnerException("no");
                    case "unreachable" -> throw new NotConnectedException(new ConnectException());
                    case "broken" -> throw new IOException("broken");
                    default -> {
                        new FileOutputStream(result).close();
                        hangWhile(new File(result));
                    }
                }
                return String.join(" ", owners);
            });
        } catch (IOException e) {
            return "error - " + e.getMessage();
        }
    }

    private static String ids(List<Instance> instances) {
        return instances.stream().map(Instance::id).collect(Collectors.joining(" "));
    }

    private static void hangWhile(File obstacle) {
        while (obstacle.exists()) {
            LockSupport.parkNanos(20_000_000);
        }
    }

    private void endCall() {
        if (choice != null) {
            choice.close();
        }
    }

    private Object hold(Lock request, Duration wait) throws RosterException {
        try {
            if (!request.acquire(wait)) {
                return "error lock-held";
            }
            lock = request;
            return lock.fencingToken();
        } finally {
            if (lock != request) {
                request.close();
            }
        }
    }

    private record Journal(String path, FileOutputStream file, String worker, Set<String> tried) implements ShardWorker.Listener {
        @Override
        public void prepare(Shard shard) throws IOException {
            File loading = new File(path + ".loading");
            if (loading.exists()) {
                write("loads", shard.name(), shard.fencingToken());
            }
            hangWhile(loading);
            if (worker.equals("broken")) {
                throw new IOException("no space left");
            }
            if (worker.equals("costly")) {
                shard.setCost(3);
            }
        }

        @Override
        public void start(String shard, long fencingToken) {
            write("start", shard, fencingToken);
        }

        @Override
        public void stop(String shard, long fencingToken) {
            File obstacle = new File(path + "." + shard);
            if (obstacle.exists()) {
                write("hangs", shard, fencingToken);
            }
            hangWhile(obstacle);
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
