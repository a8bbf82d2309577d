// Preloaded into a node. While the file $CLOCK_AHEAD_FILE exists, the node's wall clock is two hours ahead.

#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && access(getenv("CLOCK_AHEAD_FILE"), F_OK) == 0) {
        time->tv_sec += 2 * 60 * 60;
    }
    return result;
}
