// A library for LD_PRELOAD that sets the clocks of a process ahead.
//
// The file that SOAK_CLOCK names has the offset in seconds, as a 64-bit integer. The file is mapped into memory, so a
// change takes effect at once in all processes that use it.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const _Atomic int64_t *offset;
static typeof(clock_gettime) *real_clock_gettime;
static typeof(syscall) *real_syscall;

[[gnu::constructor]] static void map_offset() {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    int file = open(getenv("SOAK_CLOCK"), O_RDONLY);
    offset = mmap(nullptr, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    if (offset == MAP_FAILED) {
        abort();
    }
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = real_clock_gettime(clock, time);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC || clock == CLOCK_BOOTTIME)) {
        time->tv_sec += *offset;
    }
    return result;
}

// Rust's standard library waits on a futex until an absolute time, which the kernel compares with the real clock.
long syscall(long number, ...) {
    long arguments[6];
    va_list list;
    va_start(list);
    for (int index = 0; index < 6; index++) {
        arguments[index] = va_arg(list, long);
    }
    va_end(list);

    struct timespec deadline;
    if (number == SYS_futex && (arguments[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && arguments[3] != 0) {
        deadline = *(const struct timespec *)arguments[3];
        int64_t seconds = deadline.tv_sec - *offset;
        deadline.tv_sec = seconds > 0 ? seconds : 0;
        arguments[3] = (long)&deadline;
    }
    return real_syscall(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
