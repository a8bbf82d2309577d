/* LD_PRELOAD library for a node: its client threads stand still while the file ROSTER_TEST_STALL
 * exists, with the node's process id appended to its name. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <unistd.h>

int epoll_wait(int epoll, struct epoll_event *events, int count, int timeout) {
    char thread[16], file[4096];
    prctl(PR_GET_NAME, thread);
    snprintf(file, sizeof file, "%s%d", getenv("ROSTER_TEST_STALL"), getpid());
    while (strcmp(thread, "clients") == 0 && access(file, F_OK) == 0) usleep(10000);
    int (*wait)(int, struct epoll_event *, int, int) = dlsym(RTLD_NEXT, "epoll_wait");
    return wait(epoll, events, count, timeout);
}
