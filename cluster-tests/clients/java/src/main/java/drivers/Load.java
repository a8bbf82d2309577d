package drivers;

import java.util.concurrent.locks.LockSupport;

final class Load {
    private Load() {
    }

    /** Runs a call in a loop on four threads, and prints {@code ok} or {@code failed …} each time. */
    static void start(Runnable call) {
        for (int i = 0; i < 4; i++) {
            new Thread(() -> {
                for (; ; LockSupport.parkNanos(20_000_000)) {
                    try {
                        call.run();
                        System.out.println("ok");
                    } catch (RuntimeException e) {
                        System.out.println("failed " + e);
                    }
                }
            }).start();
        }
    }
}
