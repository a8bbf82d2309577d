/* LD_PRELOAD library that stalls part of a node while a control file exists. The file's path is
 * $ROSTER_TEST_STALL plus a suffix. If the suffix is the node's process id, the threads that serve
 * clients stall. If it is "snapshots", snapshot reads stall after the first megabyte. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <unistd.h>

static void stall(const char *suffix) {
    char file[4096];
    snprintf(file, sizeof file, "%s%s", getenv("ROSTER_TEST_STALL"), suffix);
    while (access(file, F_OK) == 0) usleep(10000);
}

int epoll_wait(int epoll, struct epoll_event *events, int count, int timeout) {
    char thread[16], process[16];
    prctl(PR_GET_NAME, thread);
    snprintf(process, sizeof process, "%d", getpid());
    if (strcmp(thread, "clients") == 0) stall(process);
    int (*wait)(int, struct epoll_event *, int, int) = dlsym(RTLD_NEXT, "epoll_wait");
    return wait(epoll, events, count, timeout);
}

ssize_t pread64(int file, void *bytes, size_t count, off64_t offset) {
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    int is_snapshot = readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/snapshots/");
    /* A node first reads the number of records, which is in the last bytes. */
    if (is_snapshot && offset >= 1 << 20 && count > 8) stall("snapshots");
    ssize_t (*read)(int, void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pread64");
    return read(file, bytes, count, offset);
}
